import os

import django
from django.conf import settings

from session import judged, serve

settings.configure(DATABASES={"default": {
    "ENGINE": "django.db.backends.postgresql",
    "NAME": os.environ["PGDATABASE"],
    "USER": os.environ["PGUSER"],
    "PASSWORD": os.environ["PGPASSWORD"],
    "HOST": os.environ["PGHOST"],
    "PORT": os.environ["PGPORT"],
}}, USE_TZ=True)
django.setup()

from django.db import connection as default
from django.db import transaction


def run(connection, text, *parameters):
    cursor = connection.cursor()
    cursor.execute(text, parameters or None)
    return cursor


def connect():
    default.close()
    run(default, "SET statement_timeout = '7min'")
    return default


def ask(connection):
    text = "SELECT %s * 2, current_setting('statement_timeout')"
    return judged(run(connection, text, 21).fetchone())


def begin(connection):
    transaction.set_autocommit(False)
    run(connection, "INSERT INTO driver_rows VALUES ('Django', %s)", 1)
    return "begun"


def commit(connection):
    transaction.commit()
    transaction.set_autocommit(True)
    return "committed"


serve(connect, {
    "ask": ask,
    "begin": begin,
    "commit": commit,
    "close": lambda connection: connection.close() or "closed",
})
