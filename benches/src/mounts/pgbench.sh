# Prints the class and the transactions per second of each round, with $CLIENTS clients.
PATH=/postgresql:$PATH
for class in local replicated; do
    export PGDATA=/$class/db PGHOST=/$class
    [ -d "$PGDATA" ] || initdb
    pg_ctl start --log /dev/null --options "-h '' -k $PGHOST"
    pgbench --initialize --quiet --scale 4
done
for _ in 1 2 3; do
    for class in local replicated; do
        pgbench --host "/$class" --client "$CLIENTS" --time 3 |
            sed -n "s/^tps = \([0-9.]*\).*/$class \1/p"
    done
done
for class in local replicated; do
    pg_ctl stop --pgdata "/$class/db"
done
