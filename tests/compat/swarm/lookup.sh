# Resolves the names and addresses in its arguments, and prints lines of `FACT=VALUE`.
# shellcheck shell=sh

resolve() {
    nslookup -type=a "$1." | sed -n "/^Name:/,\$s/^Address: /resolve $1=/p"
}

reverse() {
    nslookup "$1" | sed -n "s/.*name = /reverse $1=/p"
}

# Swarm leaves some queries unanswered, so they all run at once.
for name; do
    case $name in
        *[!0-9.]*) resolve "$name" ;;
        *.*.*.*) reverse "$name" ;;
        # About one short container ID in 280 consists only of digits.
        *) resolve "$name" ;;
    esac &
done
wait
