# Prints the class and the files per second of each round.
for round in {1..9}; do
    for class in local replicated; do
        directory=/$class/$HOSTNAME-$round
        mkdir "$directory"
        start=${EPOCHREALTIME/./}
        tar -xf /files.tar -C "$directory"
        microseconds=$((${EPOCHREALTIME/./} - start))
        echo "$class $((1000 * 1000000 / microseconds))"
        # The next round must not compete with the replication of this one.
        sync "$directory"
    done
done
