from django.core.management.base import BaseCommand
from shop.models import Order, SalesReport


class Command(BaseCommand):
    help = "Record the number of orders, for the home page."

    def handle(self, *args, **options):
        report = SalesReport.objects.create(order_count=Order.objects.count())
        self.stdout.write(f"{report.order_count} orders")
