import getpass

from bottle import Bottle

app = Bottle()


@app.route("/")
def greet() -> str:
    return f"Served by the user {getpass.getuser()}."
