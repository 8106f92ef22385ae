import time

import django
from celery import Celery
from celery.signals import worker_ready, worker_shutting_down
from celery.worker import state
from django.conf import settings

django.setup()

from gallery.models import Export, Upload

app = Celery("gallery", broker="redis://redis")


@app.task
def process(key):
    upload = Upload.objects.get(pk=key)
    with upload.file.open() as file:
        file.read()
    upload.processed_by = settings.RELEASE
    upload.save()


@worker_ready.connect
def queue_unprocessed(**_):
    """Queues uploads again, because Celery 5.2 drops the message that Redis delivers during a warm shutdown."""
    for upload in Upload.objects.filter(processed_by=None):
        process.delay(upload.pk)


@worker_shutting_down.connect
def remember_shutdown(exitcode, **_):
    """Sets the stop flag, because Celery 5.2 only raises an exception in its signal handler, which can get lost."""
    state.should_stop = exitcode


@app.task
def export(key):
    """Keeps the worker busy until the export's state is set to "finishing"."""
    row = Export.objects.filter(pk=key)
    row.update(state="running")
    while not row.filter(state="finishing").update(state="done"):
        time.sleep(0.2)
