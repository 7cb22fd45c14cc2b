import os

import dj_database_url

SECRET_KEY = os.environ["SECRET_KEY"]
ALLOWED_HOSTS = ["*"]
INSTALLED_APPS = ["diary", "django.contrib.gis"]
ROOT_URLCONF = "diary.urls"
DATABASES = {"default": dj_database_url.config(engine="django.contrib.gis.db.backends.postgis")}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
GDAL_LIBRARY_PATH = "libgdal.so.36"
GEOS_LIBRARY_PATH = "libgeos_c.so.1"
