from django.contrib.gis.db import models
from django.db import migrations


class Migration(migrations.Migration):
    operations = [
        migrations.CreateModel(
            "Place",
            [
                ("id", models.BigAutoField(primary_key=True)),
                ("name", models.CharField(max_length=100)),
                ("details", models.JSONField()),
                ("location", models.PointField()),
            ],
        ),
        migrations.CreateModel(
            "Visit",
            [
                ("id", models.BigAutoField(primary_key=True)),
                ("place", models.ForeignKey("diary.Place", models.CASCADE)),
                ("created_at", models.DateTimeField(auto_now_add=True)),
                ("note", models.TextField()),
            ],
        ),
    ]
