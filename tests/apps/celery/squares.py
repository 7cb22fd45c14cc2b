"""`GET /square/12` queues a task and waits for its result."""

import os

from celery import Celery

app = Celery(broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])


@app.task
def square(number):
    return number**2


def application(environ, start_response):
    text = "Try /square/12"
    if number := environ["PATH_INFO"].partition("/square/")[2]:
        task = square.delay(int(number))
        text = f"Job {task.id}: {task.get(timeout=20)}"
    start_response("200 OK", [])
    return [f"{text}\n".encode()]
