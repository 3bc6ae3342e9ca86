"""Build HTML safely: every plain string is escaped. Also loads the page's style and script, and derives its
content security policy.
"""

from __future__ import annotations

from base64 import b64encode
from hashlib import sha256
from html import escape
from pathlib import Path

from cw_snapshot.cli.base.tables import printable


class Html(str):
    """A string that is already markup. :func:`tag` escapes every other string."""


def _text(value: str) -> str:
    if not value.isprintable():  # control characters, bidirectional overrides, bytes that are not UTF-8
        value = "\n".join(map(printable, value.split("\n")))
    return escape(value)


def tag(selector: str, *children: str, **attributes: object) -> Html:
    """Return an HTML element.

    :param selector: its name and classes, as in `p.dim.small`.
    :param attributes: an underscore in a name stands for a dash.
    """
    name, *classes = selector.split(".")
    if classes:
        attributes["class"] = " ".join(classes)
    attribute_text = "".join(
        f' {key.replace("_", "-")}="{_text(str(value))}"' for key, value in attributes.items()
    )
    inner = "".join(child if isinstance(child, Html) else _text(child) for child in children)
    if name in ("meta", "link", "input"):  # void elements, which have no end tag
        return Html(f"<{name}{attribute_text}>")
    return Html(f"<{name}{attribute_text}>{inner}</{name}>")


def _hash(source: str) -> str:
    return f"'sha256-{b64encode(sha256(source.encode()).digest()).decode()}'"


STYLE = Html(Path(__file__).with_name("report_page.css").read_text(encoding="utf-8"))
SCRIPT = Html(Path(__file__).with_name("report_page.js").read_text(encoding="utf-8"))
CSP = (
    f"default-src 'none'; style-src {_hash(STYLE)}; script-src {_hash(SCRIPT)}; "
    "base-uri 'none'; form-action 'none'"
)


def document(title: str, *body: Html) -> bytes:
    """Return a whole page with our style and content security policy, in UTF-8."""
    head = tag(
        "head",
        tag("meta", charset="utf-8"),
        tag("meta", http_equiv="Content-Security-Policy", content=CSP),
        tag("meta", name="viewport", content="width=device-width, initial-scale=1"),
        tag("title", title),
        tag("style", STYLE),
    )
    return f"<!doctype html>\n{tag('html', head, tag('body', *body), lang='en')}\n".encode()
