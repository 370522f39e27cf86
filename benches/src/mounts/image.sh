# Fills the directory $1 with this machine's PostgreSQL, GNU tar and a shell.
version=$(ls /usr/lib/postgresql | tail -1)
cd "/usr/lib/postgresql/$version"
programs="$(realpath bin/{initdb,postgres,pg_ctl,pgbench} lib/{plpgsql,dict_snowball}.so) \
    $(echo /bin/{sh,bash,cp,mkdir,sed,sync,tar})"
libraries=$(ldd $programs | grep -o '/[^ ]* ' | sort -u)
cp -rL --parents $programs $libraries "/usr/share/postgresql/$version" /usr/share/zoneinfo/UTC "$1"
cd "$1"
chmod 755 .
mkdir etc
ln -s "/usr/lib/postgresql/$version/bin" postgresql
printf '%s\n' root:x:0:0::/:/bin/sh postgres:x:999:999::/:/bin/sh >etc/passwd
echo root:x:0: >etc/group

# An archive of 1,000 files of 4 KiB, in ten directories.
for directory in files/{0..9}; do
    mkdir -p "$directory"
    head -c 400K /dev/urandom | split -b 4K - "$directory/"
done
tar -cf files.tar files
rm -r files
