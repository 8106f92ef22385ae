"""The application of docs/getting-started/tutorial.md. `POST /` adds a note, and `GET /` lists the notes."""

import os
from contextlib import closing
from pathlib import Path

import psycopg2

VERSION = os.environ["VERSION"]
PASSWORD = Path("/run/secrets/db-password").read_text().strip()

# Version 3 is the tutorial's bad release. It needs a variable that the compose file does not set.
if VERSION == "3":
    SMTP_HOST = os.environ["SMTP_HOST"]


def app(request, respond):
    body = f"Notes, version {VERSION}\n"
    if request["PATH_INFO"] != "/health":
        with closing(psycopg2.connect(host="db", user="postgres", password=PASSWORD)) as db, db, db.cursor() as cursor:
            cursor.execute("CREATE TABLE IF NOT EXISTS notes (id serial PRIMARY KEY, text text)")
            if request["REQUEST_METHOD"] == "POST":
                cursor.execute("INSERT INTO notes (text) VALUES (%s)", [request["wsgi.input"].read().decode()])
            cursor.execute("SELECT text FROM notes ORDER BY id")
            body += "".join(f"- {text}\n" for (text,) in cursor)
    respond("200 OK", [("Content-Type", "text/plain; charset=utf-8")])
    return [body.encode()]
