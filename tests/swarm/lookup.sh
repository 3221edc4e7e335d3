# Resolves the names and addresses in its arguments, and prints lines of `FACT=VALUE`.
# shellcheck shell=sh

# Swarm leaves some queries unanswered, so they all run at once.
for name; do
    case $name in
        *[!0-9.]*) nslookup -type=a "$name." | sed -n "/^Name:/,\$s/^Address: /resolve $name=/p" ;;
        *) nslookup "$name" | sed -n "s/.*name = /reverse $name=/p" ;;
    esac &
done
wait
