# Print the new tickets, and tell the web service which version the worker has.
trap exit TERM
while sleep 1; do
    sql <<SQL
UPDATE tickets SET is_printed = true WHERE NOT is_printed;
INSERT INTO versions VALUES ('worker', :version) ON CONFLICT (service) DO UPDATE SET version = :version;
SQL
done
