"""One task for each library. `python tasks.py TYPE...` enqueues one for each process type, in a queue of that name."""

import os
import sys

import celery
import dramatiq
import huey
import redis
import rq
from dramatiq.brokers.redis import RedisBroker
from work import work

URL, QUEUE = os.environ["REDIS_URL"], os.environ["FLYNN_PROCESS_TYPE"]

app = celery.Celery(broker=URL, task_default_queue=QUEUE)
celery_task = app.task(name="work")(work)
dramatiq.set_broker(RedisBroker(url=URL))
dramatiq_task = dramatiq.actor(work)
huey_queue = huey.RedisHuey(QUEUE, url=URL)
huey_queue.task()(work)

if __name__ == "__main__":
    for name in sys.argv[1:]:
        if name.startswith("celery"):
            celery_task.apply_async(queue=name)
        elif name.startswith("huey"):
            huey.RedisHuey(name, url=URL).task()(work)()
        elif name == "rq":
            rq.Queue(connection=redis.from_url(URL)).enqueue(work)
        else:
            dramatiq_task.send()
