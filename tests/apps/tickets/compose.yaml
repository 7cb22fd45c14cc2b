# The compose project of the production test. tests/production/tickets_checkout.py adds the files that are missing here.
name: tickets
x-database: &database
  DATABASE_URL: postgres://tickets:secret@db/tickets
services:
  migrate:
    build: {context: ., dockerfile: migrate.Dockerfile}
    environment: *database
    depends_on: [db]
  worker:
    build: .
    command: sh /app/worker.sh
    environment: *database
    depends_on: {migrate: {condition: service_completed_successfully}}
  web:
    build: .
    ports: ["8080:8080"]
    scale: 2
    environment:
      <<: *database
      VENUE: ${VENUE:?} # Only the first deploy sets it, so all others need the project's stored variables.
    # The worker starts first, so it already runs the new code when a new web process crashes.
    depends_on: {worker: {condition: service_started}}
  db:
    image: postgres:17
    environment: {POSTGRES_USER: tickets, POSTGRES_PASSWORD: secret, POSTGRES_DB: tickets}
