# Prints the class and the files per second of each round.

# The Engine's storage driver may be slow, which would hide a part of the difference.
archive=/local/$HOSTNAME.tar
cp /files.tar "$archive"
for round in {1..9}; do
    for class in local replicated; do
        directory=/$class/$HOSTNAME-$round
        mkdir "$directory"
        start=${EPOCHREALTIME/./}
        tar -xf "$archive" -C "$directory"
        microseconds=$((${EPOCHREALTIME/./} - start))
        echo "$class $((1000 * 1000000 / microseconds))"
        # The next round must not compete with the replication of this one.
        sync "$directory"
    done
done
