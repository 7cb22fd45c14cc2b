from django.contrib.gis.db import models


class Place(models.Model):
    name = models.CharField(max_length=100)
    details = models.JSONField()
    location = models.PointField()


class Visit(models.Model):
    place = models.ForeignKey(Place, models.CASCADE)
    created_at = models.DateTimeField(auto_now_add=True)
    note = models.TextField()
