#!/usr/bin/python3
"""writer.py URL FILE: inserts rows in one session until SIGTERM, and appends the acknowledged IDs to FILE.

It then prints the number of errors, and the longest time between two commits in milliseconds.
"""

import signal
import sys
import time

import psycopg2


def main(url: str, path: str) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    connection = None
    errors, longest, last = 0, 0.0, time.monotonic()
    with open(path, "a", encoding="utf-8") as acknowledged:
        while signal.sigtimedwait([signal.SIGTERM], 0.02) is None:
            row = time.time_ns()
            try:
                if connection is None:
                    connection = psycopg2.connect(url)
                    connection.autocommit = True
                connection.cursor().execute("INSERT INTO t VALUES (%s)", [row])
            except psycopg2.Error as error:
                print(time.strftime("%T"), error, file=sys.stderr)
                errors, connection = errors + 1, None
                continue
            print(row, file=acknowledged)
            longest, last = max(longest, time.monotonic() - last), time.monotonic()
    print(errors, round(1000 * max(longest, time.monotonic() - last)))


if __name__ == "__main__":
    main(*sys.argv[1:])
