# Run a temporary PostgreSQL server that also offers TLS, with a self-signed certificate.
set -e
PATH=/usr/lib/postgresql/17/bin:$PATH
cd /tmp
if [ "$(id -u)" = 0 ]; then
    exec setpriv --reuid=nobody --regid=nogroup --clear-groups sh /app/postgres.sh
fi
echo secret >password
initdb --no-sync --username=app --auth=scram-sha-256 --pwfile=password data
echo 'host all all all scram-sha-256' >>data/pg_hba.conf
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=postgres -keyout data/server.key -out data/server.crt
exec postgres -D data -h 0.0.0.0 -k /tmp -c ssl=on
