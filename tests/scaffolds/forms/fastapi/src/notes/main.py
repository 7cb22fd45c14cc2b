from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

from fastapi import FastAPI, Form, Request
from fastapi.responses import RedirectResponse
from fastapi.staticfiles import StaticFiles
from fastapi.templating import Jinja2Templates
from sqlmodel import Field, Session, SQLModel, create_engine, select


class Note(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    text: str


@asynccontextmanager
async def lifespan(app):
    SQLModel.metadata.create_all(engine)
    yield


engine = create_engine("sqlite:///database.db", connect_args={"check_same_thread": False})
templates = Jinja2Templates(directory=Path(__file__).parent / "templates")
app = FastAPI(lifespan=lifespan)
app.mount("/static", StaticFiles(directory=Path(__file__).parent / "static"), name="static")


@app.get("/")
def index(request: Request):
    with Session(engine) as session:
        return templates.TemplateResponse(request, "index.html", {"notes": session.exec(select(Note)).all()})


@app.post("/")
def save(text: Annotated[str, Form()]):
    with Session(engine) as session:
        session.add(Note(text=text))
        session.commit()
    return RedirectResponse("/", 303)
