from django.contrib.auth.views import LoginView, LogoutView
from django.urls import path
from shop import views

urlpatterns = [
    path("", views.home, name="home"),
    path("signup/", views.SignupView.as_view(), name="signup"),
    path("login/", LoginView.as_view(template_name="shop/form.html", extra_context={"title": "Sign in"}), name="login"),
    path("logout/", LogoutView.as_view(), name="logout"),
    path("orders/", views.place_order, name="orders"),
    path("drafts/", views.save_draft, name="drafts"),
    path("uploads/", views.upload, name="uploads"),
    path("export/", views.export, name="export"),
]
