"""The application of docs/getting-started/tutorial.md. `POST /` adds a note, and `GET /` lists the notes.

`python3 app.py clear` deletes all notes.
"""

import os
import sys
from contextlib import closing
from pathlib import Path

import psycopg2

VERSION = os.environ["VERSION"]
PASSWORD = Path("/run/secrets/db-password").read_text().strip()

# Version 3 is the tutorial's bad release. It needs a variable that the compose file does not set.
if VERSION == "3":
    SMTP_HOST = os.environ["SMTP_HOST"]


def connect():
    return closing(psycopg2.connect(host="db", user="postgres", password=PASSWORD))


def app(request, respond):
    body = f"Notes, version {VERSION}\n"
    if request["PATH_INFO"] != "/health":
        with connect() as db, db, db.cursor() as cursor:
            cursor.execute("CREATE TABLE IF NOT EXISTS notes (id serial PRIMARY KEY, text text)")
            if request["REQUEST_METHOD"] == "POST":
                cursor.execute("INSERT INTO notes (text) VALUES (%s)", [request["wsgi.input"].read().decode()])
            cursor.execute("SELECT text FROM notes ORDER BY id")
            body += "".join(f"- {text}\n" for (text,) in cursor)
    respond("200 OK", [("Content-Type", "text/plain; charset=utf-8")])
    return [body.encode()]


if __name__ == "__main__":
    if sys.argv[1:] != ["clear"]:
        sys.exit("usage: app.py clear")
    with connect() as db, db, db.cursor() as cursor:
        cursor.execute("DELETE FROM notes")
        print(f"Deleted {cursor.rowcount} notes")
