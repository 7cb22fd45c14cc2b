import hashlib
import os
from pathlib import Path

from django.conf import settings
from django.contrib.auth.decorators import login_required
from django.contrib.auth.forms import UserCreationForm
from django.core.files.storage import default_storage
from django.forms import modelform_factory
from django.http import HttpResponseBadRequest, JsonResponse
from django.shortcuts import redirect, render
from django.urls import reverse_lazy
from django.views.decorators.http import require_POST
from django.views.generic import CreateView

from shop.models import Order, Product, SalesReport
from shop.tasks import print_order

UPLOAD_MAX_BYTES = 5 * 2**20
OrderForm = modelform_factory(Order, fields=["product", "text"])


class SignupView(CreateView):
    form_class = UserCreationForm
    template_name = "shop/form.html"
    extra_context = {"title": "Sign up"}
    success_url = reverse_lazy("login")


def uploads_of(customer):
    return list(Path(settings.MEDIA_ROOT, str(customer.id)).glob("*"))


def home(request):
    context = {
        "banner": settings.BANNER,
        "version": settings.VERSION,
        "products": Product.objects.order_by("id"),
        "orders": Order.objects.filter(customer_id=request.user.id).order_by("-id")[:5],
        "drafts": request.session.get("drafts", [])[-5:],
        "upload_count": len(uploads_of(request.user)),
        "report": SalesReport.objects.last(),
    }
    return render(request, "shop/home.html", context)


@require_POST
@login_required
def place_order(request):
    form = OrderForm(request.POST, instance=Order(customer=request.user))
    if not form.is_valid():
        return HttpResponseBadRequest(form.errors.as_ul())
    print_order.delay(form.save().id)
    return redirect("home")


@require_POST
@login_required
def save_draft(request):
    form = OrderForm(request.POST)
    if not form.is_valid():
        return HttpResponseBadRequest(form.errors.as_ul())
    request.session["drafts"] = [*request.session.get("drafts", []), form.cleaned_data["text"]]
    return redirect("home")


@require_POST
@login_required
def upload(request):
    artwork = request.FILES.get("artwork")
    if artwork is None or artwork.size > UPLOAD_MAX_BYTES:
        return HttpResponseBadRequest("Choose a file of at most 5 MiB.")
    file = Path(default_storage.path(default_storage.save(f"{request.user.id}/{artwork.name}", artwork)))
    for path in (file, file.parent, settings.MEDIA_ROOT):  # Without this, a power cut loses recent uploads.
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    return redirect("home")


@login_required
def export(request):
    """Return everything that the shop stores about the customer."""
    files = uploads_of(request.user)
    return JsonResponse(
        {
            "orders": list(request.user.order_set.values("text", "status")),
            "drafts": request.session.get("drafts", []),
            "uploads": {file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in files},
        }
    )
