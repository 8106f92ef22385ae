from pathlib import Path

from django.conf import settings
from django.core.files.base import ContentFile
from django.http import HttpResponse
from django.urls import path
from django.views.decorators.http import require_POST

from gallery import tasks
from gallery.models import Export, Upload


def version(request):
    key = Path("/run/secrets/api_key").read_text().strip()
    return HttpResponse(f"release {settings.RELEASE}, key {key}")


@require_POST
def upload(request):
    created = Upload.objects.create(file=ContentFile(request.body, name=request.body.decode()))
    tasks.process.delay(created.pk)
    return HttpResponse(f"/uploads/{created.file.name}")


@require_POST
def export(request):
    tasks.export.delay(Export.objects.create().pk)
    return HttpResponse()


urlpatterns = [path("version", version), path("upload", upload), path("export", export)]
