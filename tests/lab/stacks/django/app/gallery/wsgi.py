from django.conf import settings
from django.core.wsgi import get_wsgi_application

# gunicorn already listens when it imports this file.
if settings.RELEASE == "crashing":
    import missing_dependency

application = get_wsgi_application()
