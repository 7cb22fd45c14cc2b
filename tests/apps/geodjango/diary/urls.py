import os

import redis
from diary.models import Place, Visit
from django.contrib.gis.db.models.functions import GeometryDistance
from django.contrib.gis.geos import Point
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST


def nearest(request: HttpRequest) -> JsonResponse:
    place = Place.objects.order_by(GeometryDistance("location", Point(13.4, 52.5, srid=4326))).first()
    with redis.from_url(os.environ["REDIS_URL"]) as sessions:
        return JsonResponse({"place": place.id, "user": sessions.get("session:1").decode()})


@require_POST
def visit(request: HttpRequest) -> JsonResponse:
    return JsonResponse({"visit": Visit.objects.create(place_id=1, note="new").id})


urlpatterns = [path("", nearest), path("visit", visit)]
