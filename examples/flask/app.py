"""A minimal Flask app."""

import os

from flask import Flask, render_template

app = Flask(__name__)


@app.get("/")
def hello() -> str:
    return render_template("hello.html", port=os.environ["PORT"])
