"""Passes GET /call/SERVICE on to SERVICE.service.consul, which the system's resolver looks up."""
import http.server
import socketserver
import sys
import urllib.request


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        service = self.path.removeprefix("/call/")
        try:
            with urllib.request.urlopen(f"http://{service}.service.consul:{sys.argv[2]}/", timeout=60) as response:
                code, body = 200, response.read()
        except OSError as error:
            code, body = 502, str(error).encode()
        self.send_response_only(code)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


socketserver.ThreadingTCPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
