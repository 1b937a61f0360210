"""Compares what a command has printed with what a page shows. Blanks and line breaks do not count.

An excerpt has `…` for any text. Its figures, sizes, times and IDs are examples, but its words and addresses must be printed.
"""

import re

# The pages leave out the client's log, and the question of a sudo that needs a password.
NOT_SHOWN = re.compile(r'^(\{"level":|Password for sudo).*', re.MULTILINE)
FIGURE = re.compile(r"(10\.0\.0\.\d+)|\b[0-9a-f]{12,}\b|\d+([.,]\d+)*( (B|[KMG]iB)\b)?")


def matches(shown: str, printed: str) -> bool:
    printed = re.sub(r"cairn_\d\S*\.deb", "cairn_VERSION_amd64.deb", NOT_SHOWN.sub("", printed))
    shown, printed = (" ".join(text.split()) for text in (shown, printed))
    if "…" in shown:
        shown, printed = (FIGURE.sub(lambda found: found[1] or "#", text) for text in (shown, printed))
    return bool(re.fullmatch(".*".join(re.escape(part.strip()) for part in shown.split("…")), printed))
