import time

from celery import shared_task

from shop.models import Order

PRINT_TIME_S = 4


@shared_task
def print_order(order_id):
    order = Order.objects.filter(id=order_id)
    order.update(status="printing")
    time.sleep(PRINT_TIME_S)  # A real shop would wait for its supplier's API here.
    order.update(status="printed")
