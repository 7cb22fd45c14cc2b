from fastapi import FastAPI, Request

app = FastAPI()


@app.get("/")
def whoami(request: Request) -> dict[str, str]:
    return {"scheme": request.url.scheme}
