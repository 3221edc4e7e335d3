-- Runs once, when the volume is empty. The application gets a role that isn't a superuser.
\set password `cat /run/secrets/db-password`
CREATE ROLE app LOGIN PASSWORD :'password';
CREATE DATABASE app OWNER app;
