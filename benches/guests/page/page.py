"""A WASI 0.2 service with Jinja. It routes a request, checks a name with a regular expression, and
renders a template of twenty rows, like page.rs."""
import re
from pathlib import Path

import jinja2
from componentize_py_types import Ok
from wit_world import exports
from wit_world.imports.types import Fields, OutgoingBody, OutgoingResponse, ResponseOutparam

NAME = re.compile(r"[a-z][a-z0-9-]{2,30}")
TEMPLATE = jinja2.Environment(autoescape=True).from_string(Path(__file__).with_name("page.html").read_text())
# The most bytes that WASI accepts in one blocking write.
WRITE_MAX = 4096


def health():
    return 200, "ok"


def orders(customer):
    if not NAME.fullmatch(customer):
        return 400, ""
    return 200, TEMPLATE.render(customer=customer, orders=[order(number) for number in range(1, 21)])


def order(number):
    return {
        "id": 1000 + number,
        "item": f"Nuts & bolts, size {number}",
        "quantity": number % 5 + 1,
        "price": 3 * number,
        "paid": number % 3 != 0,
    }


ROUTES = [(re.compile("/health"), health), (re.compile("/customers/([^/]+)/orders"), orders)]


def route(path):
    for pattern, handler in ROUTES:
        if found := pattern.fullmatch(path):
            return handler(*found.groups())
    return 404, ""


class IncomingHandler(exports.IncomingHandler):
    def handle(self, request, response_out):
        with request:
            status, text = route(request.path_with_query().partition("?")[0])
        response = OutgoingResponse(Fields.from_list([("content-type", b"text/html; charset=utf-8")]))
        response.set_status_code(status)
        body = response.body()
        ResponseOutparam.set(response_out, Ok(response))
        content = text.encode()
        with body.write() as stream:
            for start in range(0, len(content), WRITE_MAX):
                stream.blocking_write_and_flush(content[start:start + WRITE_MAX])
        OutgoingBody.finish(body, None)
