"""A server with one process, which listens on the address in its argument long before it accepts.

SIGUSR1 forks a helper that inherits the listener, SIGUSR2 ends the helper, and SIGHUP begins to serve.
"""

import http.server
import os
import signal
import sys

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP])
host, port = sys.argv[1].rsplit(":", 1)
server = http.server.ThreadingHTTPServer((host, int(port)), http.server.SimpleHTTPRequestHandler)
server.socket.listen(128)
signal.sigwait([signal.SIGUSR1])
# The helper ends once this process has closed the other end of the pipe.
reader, writer = os.pipe()
if not os.fork():
    os.close(writer)
    os.read(reader, 1)
    os._exit(0)
signal.sigwait([signal.SIGUSR2])
os.close(writer)
os.wait()
signal.sigwait([signal.SIGHUP])
server.serve_forever()
