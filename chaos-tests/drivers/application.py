"""Three clients of psycopg that commit until they are killed; see README.md."""

import os
import sys
import threading
import time

import psycopg


def work(kind: str, sleep_s: float, keeps_session: bool) -> None:
    """Commits rows, and connects again after each error."""
    while True:
        try:
            with psycopg.connect(sys.argv[1], autocommit=True) as session:
                while True:
                    session.execute(f"INSERT INTO visits SELECT FROM pg_sleep({sleep_s})".encode())
                    os.write(1, f"{kind} ok\n".encode())
                    if not keeps_session:
                        break
                    time.sleep(0.02)
        except psycopg.Error as error:
            os.write(1, f"{kind} {error!r}\n".encode())
        time.sleep(0.05)


for client in [("short", 0, True), ("long", 0.3, True), ("visitor", 0, False)]:
    threading.Thread(target=work, args=client).start()
