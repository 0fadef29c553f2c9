# The end of `drigs shell` that runs as the job: a terminal for a command, and the way back to whoever asked for it.
import fcntl, json, os, pty, select, signal, socket, ssl, struct, sys, termios

with open("drigs-shell.json") as file:
    how = json.load(file)
os.remove("drigs-shell.json")

context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
plain = socket.create_connection((how["host"], how["port"]), timeout=30)
line = context.wrap_socket(plain)
# The one certificate that was told, whoever may vouch for others.
if line.getpeercert(True).hex() != how["certificate"]:
    sys.exit("somebody else answers at %(host)s:%(port)s" % how)
line.settimeout(None)
line.sendall(bytes.fromhex(how["secret"]))
# Nobody's terminal holds a GPU for long.
line.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
for option, value in ((socket.TCP_KEEPIDLE, 60), (socket.TCP_KEEPINTVL, 15), (socket.TCP_KEEPCNT, 8)):
    line.setsockopt(socket.IPPROTO_TCP, option, value)

command = how["command"] or [os.environ.get("SHELL") or "/bin/sh"]
child, terminal = pty.fork()
if child == 0:
    for place in (os.environ.get("DRIGS_SUBMIT_DIR"), os.environ.get("HOME"), "/"):
        try:
            os.chdir(place)
            break
        except (OSError, TypeError):
            pass
    os.environ["TERM"] = how["term"]
    try:
        os.execvp(command[0], command)
    except OSError as error:
        print("%s: %s" % (command[0], error.strerror), file=sys.stderr)
        os._exit(127)


def obey(kind, data):
    """0: keys; 1: the terminal has another size."""
    if kind == 1:
        fcntl.ioctl(terminal, termios.TIOCSWINSZ, data + bytes(4))
    while kind == 0 and data:
        data = data[os.write(terminal, data) :]


told = b""
while True:
    ready = [line] if line.pending() else select.select([line, terminal], [], [])[0]
    if terminal in ready:
        try:
            shown = os.read(terminal, 65536)
        except OSError:  # That is how a terminal says that nobody writes any more.
            shown = b""
        if not shown:
            break
        line.sendall(shown)
    if line in ready:
        more = line.recv(65536)
        if not more:
            os.kill(child, signal.SIGHUP)
            break
        told += more
        while len(told) >= 5 and len(told) >= 5 + struct.unpack("!I", told[1:5])[0]:
            end = 5 + struct.unpack("!I", told[1:5])[0]
            obey(told[0], told[5:end])
            told = told[end:]
code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
try:
    line.unwrap()
except (OSError, ValueError):
    pass
sys.exit(code if code >= 0 else 128 - code)
