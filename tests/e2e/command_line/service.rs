//! `sudo coracle service install`, in namespaces with a `/etc` and a `systemctl` of their own.

use std::fs;
use std::process::Command;

use crate::harness::logind::{BUS_VARIABLE, bus_in};
use crate::harness::{Advice, CommandOutput, User, finish, program};
use crate::tests;

tests! {
    sudo_installs_the_service_for_the_owner_of_the_data: [Namespaces, Program("setpriv")],
    a_system_unit_replaces_the_users_own_and_serves_the_same_cluster: [Namespaces, Program("setpriv")],
}

const OWNERS_DATA: &str = " --data-dir=/run/owner/.local/share/coracle ";
const ROOTS_DATA: &str = " --data-dir=/run/admin/.local/share/coracle ";

/// Prepares the machine, and defines `owner` and `sudo`, which run a command as those do.
const MACHINE: &str = r#"
    ip link set lo up
    mount -t tmpfs -o mode=755 none /run
    mkdir -p /run/bin /run/admin /run/owner /run/user/1234/systemd /run/etc/systemd/system /run/work
    touch /run/bin/coracle /run/docker.sock
    mount --bind "$0" /run/bin/coracle
    install systemctl /run/bin
    chown -R 1234:1234 /run/owner /run/user/1234
    printf 'root:x:0:0::/run/admin:/bin/sh\nowner:x:1234:1234::/run/owner:/bin/sh\n' >/run/etc/passwd
    cp /etc/ld.so.cache /run/etc
    mount --bind /run/etc /etc
    cd /run
    export PATH=/run/bin:$PATH
    owner() { HOME=/run/owner setpriv --reuid 1234 --regid 1234 --clear-groups "$@"; }
    sudo() { HOME=/run/admin SUDO_UID=1234 SUDO_COMMAND="$*" "$@"; }
    eval "$1"
"#;

/// Runs a unit's command as its user.
const SYSTEMCTL: &str = r#"#!/bin/sh
    state=$HOME/service.pid unit=/etc/systemd/system/coracle.service
    [ "$1" = --system ] || unit=$HOME/.config/systemd/user/coracle.service
    runs() { [ -s $state ] && grep -qs '^State:.[^Z]' /proc/$(cat $state)/status; }
    stop() { if runs; then kill $(cat $state); while runs; do sleep 0.1; done; fi; }
    case "$*" in
    *MainPID*) cat $state 2>/dev/null || echo 0 ;;
    *SubState*) runs && echo running || echo dead ;;
    *disable*) stop ;;
    *restart*)
        stop
        become=
        if grep -qx User=owner $unit; then
            capabilities=$(sed -n '/^AmbientCapabilities=/{s/.*=//;s/CAP_/+/g;s/ /,/g;p}' $unit | tr A-Z a-z)
            become="env HOME=/run/owner setpriv --reuid 1234 --regid 1234 --clear-groups
                --inh-caps $capabilities --ambient-caps $capabilities"
        fi
        env -u SUDO_UID $become $(sed -n 's/^ExecStart=//p' $unit) >>$HOME/log 2>&1 </dev/null &
        echo $! >$state ;;
    esac
"#;

/// Runs a script on a new machine, whose processes end with it.
fn run(script: &str) -> CommandOutput {
    let user = User::new();
    fs::write(user.path("systemctl"), SYSTEMCTL).unwrap();
    let mut shell = Command::new("unshare");
    shell.args(["--mount", "--net", "--pid", "--mount-proc", "--kill-child"]);
    shell.args(["sh", "-ec", MACHINE]);
    shell.arg(program(user.directory()).get_program());
    shell.arg(script).current_dir(user.directory()).env_clear();
    shell.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    shell.env(BUS_VARIABLE, bus_in(user.directory()));
    finish(shell)
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in:\n{text}");
    }
}

fn sudo_installs_the_service_for_the_owner_of_the_data() {
    const PRINT: &str = "sudo coracle service install --print";
    const UNIT: &str = "/etc/systemd/system/coracle.service";
    let cluster_of = |user: &str| format!("{user} coracle up -d >&2; {user} coracle down >&2");
    let [of_owner, of_root] = ["owner", "sudo"].map(cluster_of);

    let parts = [
        "\nUser=owner\n",
        OWNERS_DATA,
        " --kubeconfig=/run/owner/.kube/config",
        " /run/owner/.config/coracle/keys\n",
        "docker.service",
    ];
    assert_has(&run(PRINT).ok(), &parts);
    let unit = run(&format!("{of_root}; {PRINT}")).ok();
    assert_has(&unit, &["\nUser=root\n", ROOTS_DATA]);
    let unit = run(&format!("{PRINT} --data-dir /run/work/new")).ok();
    assert_has(&unit, &["\nUser=root\n"]);
    let refusal = run(&format!("{of_owner}; {of_root}; {PRINT}")).fails();
    assert_has(&refusal, &["choose one with --data-dir"]);

    // A unit keeps its user and its data, even if it gets new options.
    let installed = format!("{PRINT} --data-dir /run/work >unit; mv unit {UNIT}");
    let unit = run(&format!("{installed}; {PRINT} --lan")).ok();
    assert_has(
        &unit,
        &["\nUser=root\n", " --data-dir=/run/work ", " --lan"],
    );
    let in_root_shell = "HOME=/run/admin coracle service install --print --lan";
    let unit = run(&format!("{PRINT} >unit; mv unit {UNIT}; {in_root_shell}")).ok();
    assert_has(&unit, &parts);
}

fn a_system_unit_replaces_the_users_own_and_serves_the_same_cluster() {
    const INSTALL: &str = "owner env DOCKER_HOST=unix:///run/docker.sock \
                           coracle service install --listen 7443";
    let note = run(INSTALL).stderr;
    let advice = Advice::at(&note, "still runs as you").arguments().join(" ");
    let output = run(&format!(
        "{INSTALL} >&2
        echo '{{apiVersion: v1, kind: ConfigMap, metadata: {{name: kept}}}}' >map.yaml
        owner coracle apply -f map.yaml >&2
        sudo {advice}
        owner coracle apply -f map.yaml
        echo of root: $(find /run/owner ! -user 1234) $(ls /run/owner/.config/systemd/user).
        {INSTALL} 2>&1 || sudo coracle service uninstall"
    ));
    let parts = [
        "User:     owner\n",
        OWNERS_DATA,
        " --listen=7443",
        "configmap/kept unchanged",
        "of root: .\n",
        "the service belongs to the system",
        "stopped and removed",
    ];
    assert_has(&output.ok(), &parts);
}
