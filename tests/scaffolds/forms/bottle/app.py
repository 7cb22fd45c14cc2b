import sqlite3

from bottle import Bottle, redirect, request, template

PAGE = """<form method="post"><input name="text"> <button>Save</button></form>
% for (text,) in notes:
<p>{{text}}</p>
% end
"""
app = Bottle()
with sqlite3.connect("db.sqlite3") as db:
    db.execute("create table if not exists notes (text)")


@app.get("/")
def index():
    with sqlite3.connect("db.sqlite3") as db:
        return template(PAGE, notes=db.execute("select text from notes").fetchall())


@app.post("/")
def save():
    with sqlite3.connect("db.sqlite3") as db:
        db.execute("insert into notes values (?)", [request.forms.text])
    redirect("/")


if __name__ == "__main__":
    app.run(host="localhost", port=8080)
