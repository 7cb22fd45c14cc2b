CREATE TABLE IF NOT EXISTS tickets (seat text NOT NULL, is_printed boolean NOT NULL DEFAULT false);
CREATE TABLE IF NOT EXISTS versions (service text PRIMARY KEY, version integer NOT NULL);
INSERT INTO versions VALUES ('schema', :version) ON CONFLICT (service) DO UPDATE SET version = :version;
