FROM python:3.13-slim
COPY --from=astral-sh/uv /uv /bin/
WORKDIR /app
COPY . .
RUN --mount=type=cache,target=/root/.cache/uv uv sync --link-mode=copy
RUN useradd app
USER app
ENV PATH=/app/.venv/bin:$PATH
CMD ["gunicorn", "--bind", "0.0.0.0:8000", "greeter:app"]
