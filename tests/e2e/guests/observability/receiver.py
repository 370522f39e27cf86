"""Receives OTLP over HTTP, and decodes it with the OpenTelemetry project's Python package.

Prints its port, and appends each span as a line of JSON to the file in its argument.
"""

import json
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest


def plain(attributes):
    return {pair.key: getattr(pair.value, pair.value.WhichOneof("value")) for pair in attributes}


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        assert self.path == "/v1/traces"
        assert self.headers["content-type"] == "application/x-protobuf"
        assert self.headers["x-team"] == "shop"
        body = self.rfile.read(int(self.headers["content-length"]))
        lines = [
            json.dumps({
                "service": plain(process.resource.attributes)["service.name"],
                "trace": span.trace_id.hex(),
                "id": span.span_id.hex(),
                "parent": span.parent_span_id.hex(),
                "name": span.name,
                "attributes": plain(span.attributes),
            }) + "\n"
            for process in ExportTraceServiceRequest.FromString(body).resource_spans
            for scope in process.scope_spans
            for span in scope.spans
        ]
        with open(sys.argv[1], "a") as file:
            file.writelines(lines)
        self.send_response(200)
        self.send_header("content-length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


server = HTTPServer(("127.0.0.1", 0), Receiver)
print(server.server_port, flush=True)
server.serve_forever()
