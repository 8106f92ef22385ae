from django.db import models


class Upload(models.Model):
    file = models.FileField()
    # The release of the worker that has read the file.
    processed_by = models.TextField(null=True)


class Export(models.Model):
    # One of "queued", "running", "finishing" and "done".
    state = models.TextField(default="queued")
