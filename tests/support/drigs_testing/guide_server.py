"""A server with enough of OpenAI's API for the guide. A chat's last message selects its behaviour."""

import json
import os
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.reply({"path": self.path, "arguments": sys.argv[1:], "authorization": self.headers["Authorization"]})

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        message = request["messages"][-1]["content"]
        print("asked", message[:20])
        if request.get("stream"):
            self.stream(message)
        elif message == "hang":
            self.wait_for_close()
        else:
            self.reply({"choices": [{"message": {"role": "assistant", "content": f"{request['model']} read {len(message)} characters"}}]})

    def reply(self, value):
        body = json.dumps(value).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def stream(self, message):
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        self.send_chunk('data: {"choices": [{"delta": {"content": "first"}}]}\n\n')
        if message == "hang":
            self.wait_for_close()
        elif message == "crash":
            self.close_connection = True
        else:
            self.send_chunk('data: {"choices": [{"delta": {}, "finish_reason": "stop"}]}\n\ndata: [DONE]\n\n')
            self.send_chunk("")

    def send_chunk(self, text):
        self.wfile.write(f"{len(text):x}\r\n{text}\r\n".encode())

    def wait_for_close(self):
        self.close_connection = True
        try:
            self.rfile.read()
        finally:
            print("the client has left")

    def log_message(self, *_):
        pass


if __name__ == "__main__":
    port = sys.argv[sys.argv.index("--port") + 1] if "--port" in sys.argv else os.environ["DRIGS_SERVICE_PORT"]
    ThreadingHTTPServer(("127.0.0.1", int(port)), Handler).serve_forever()
