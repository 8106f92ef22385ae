from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True
    operations = [
        migrations.CreateModel(
            "Upload",
            [
                ("id", models.AutoField(primary_key=True)),
                ("file", models.FileField()),
                ("processed_by", models.TextField(null=True)),
            ],
        ),
        migrations.CreateModel(
            "Export",
            [
                ("id", models.AutoField(primary_key=True)),
                ("state", models.TextField(default="queued")),
            ],
        ),
    ]
