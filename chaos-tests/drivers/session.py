"""What the Python drivers have in common: words come in, answers go out."""
import sys


def serve(connect, words):
    """`words` has a function of the connection for each word; `connect` makes a connection."""
    connection = connect()
    print("ready", flush=True)
    for line in sys.stdin:
        word = line.strip()
        try:
            answer = words[word](connection)
        except Exception as error:  # noqa: BLE001 - Drivers have no common class for the end of a session.
            origin = getattr(error, "orig", None) or error.__cause__ or error
            code = getattr(origin, "sqlstate", None) or getattr(origin, "pgcode", None) or "-"
            print(f"ended {code} {type(error).__name__}: {error}".replace("\n", " "), flush=True)
            if word != "close":
                connection = connect()
            continue
        print(answer, flush=True)
        if word == "close":
            return


def judged(row):
    """The answer to `ask`, of a row with a product and the setting."""
    return "same" if tuple(row) == (42, "7min") else f"wrong {tuple(row)}"
