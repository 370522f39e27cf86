"""A web server with Python's standard library."""
import encodings.idna  # socket imports it late, and the image holds only modules that the build has seen
from http.server import BaseHTTPRequestHandler
from socketserver import TCPServer

from wit_world import exports


class Hello(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"Hello from Python\n")


class Run(exports.Run):
    def run(self):
        print("starting", flush=True)
        TCPServer(("0.0.0.0", 8080), Hello).serve_forever()
