from django.conf import settings
from django.db import models


class Product(models.Model):
    name = models.CharField(max_length=100, unique=True)


class Order(models.Model):
    customer = models.ForeignKey(settings.AUTH_USER_MODEL, on_delete=models.PROTECT)
    product = models.ForeignKey(Product, on_delete=models.PROTECT)
    text = models.CharField(max_length=100)
    status = models.CharField(max_length=10, default="queued")  # then "printing" and "printed"


class SalesReport(models.Model):
    created_at = models.DateTimeField(auto_now_add=True)
    order_count = models.PositiveIntegerField()
