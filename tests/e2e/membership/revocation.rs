//! A machine or a credential falls into the wrong hands: revocation, and replacing the cluster's
//! keys.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Stdio};

use serde_json::json;

use crate::harness::machines::token;
use crate::harness::{Cluster, CommandOutput, Guest, Http, Options, Token, eventually, program};
use crate::membership::machines::three;
use crate::tests;

tests! {
    the_token_of_a_secret_ends_with_its_secret_its_account_or_the_keys: [Kubectl],
    a_removal_revokes_the_members_token_and_join_tokens_and_no_others: [Kubectl, Members(3)],
    a_revoked_user_loses_open_connections_and_can_be_added_again: [Kubectl],
    a_user_is_told_that_the_certificate_expires_soon_or_has_expired: [Kubectl],
    a_member_that_starts_without_a_majority_does_not_trust_a_revoked_certificate: [Members(2)],
    nothing_on_the_disk_of_a_removed_machine_opens_the_cluster_with_new_keys: [Kubectl, Members(3)],
    pods_members_and_backups_keep_working_with_new_keys: [Kubectl, Members(3)],
    members_of_one_process_replace_their_keys_in_memory: [Kubectl],
}

const SECRET: &str = "/api/v1/namespaces/default/secrets/password";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn create_secret(cluster: &Cluster) {
    cluster.kubectl("create secret generic password --from-literal=value=hush");
}

/// kubectl with the credentials of a kubeconfig, at any member.
fn kubectl_at(member: &Cluster, kubeconfig: &Path, arguments: &[&str]) -> std::process::Command {
    let mut kubectl = member.kubectl_command(arguments);
    kubectl
        .env("KUBECONFIG", kubeconfig)
        .args(["--server", &format!("https://{}", member.address())]);
    kubectl
}

fn read_secret(member: &Cluster, kubeconfig: &Path, more: &[&str]) -> CommandOutput {
    crate::harness::finish(kubectl_at(
        member,
        kubeconfig,
        &[&["get", "--raw", SECRET], more].concat(),
    ))
}

#[track_caller]
fn check_unauthorized(ran: CommandOutput) {
    let refusal = ran.fails();
    assert!(refusal.contains("You must be logged in"), "{refusal}");
}

/// An open watch, which is killed on drop.
struct Watch(Child);

impl Watch {
    fn open(member: &Cluster, kubeconfig: &Path) -> Self {
        let mut kubectl = kubectl_at(
            member,
            kubeconfig,
            &["get", "--raw", "/api/v1/secrets?watch=1"],
        );
        let mut watch = Self(
            kubectl
                .stdout(Stdio::piped())
                .spawn()
                .expect("kubectl starts"),
        );
        let first = BufReader::new(watch.0.stdout.as_mut().expect("it is piped"))
            .lines()
            .next();
        assert!(
            first
                .expect("it is open")
                .expect("it can be read")
                .contains("ADDED")
        );
        watch
    }

    fn has_exited(&mut self) -> bool {
        self.0
            .try_wait()
            .expect("a child can be waited for")
            .is_some()
    }

    #[track_caller]
    fn until_ended(mut self) {
        eventually("the watch ends", || {
            if self.has_exited() { Ok(()) } else { Err(()) }
        });
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The error of a machine that joins with a token.
#[track_caller]
pub(crate) fn join_error(member: &Cluster, token: &str) -> String {
    let newcomer = Cluster::not_started();
    let listen = format!("{}:0", newcomer.ip());
    newcomer
        .coracle(&[
            "join",
            &member.address(),
            "--token",
            token,
            "--listen",
            &listen,
            "--data-dir",
            "data",
        ])
        .fails()
}

fn a_removal_revokes_the_members_token_and_join_tokens_and_no_others() {
    let [desk, laptop, mut lost] = three();
    create_secret(&desk);
    let of_desk = token(&desk);
    let of_lost = token(&lost);
    lost.kill();
    read_secret(&desk, &lost.kubeconfig(), &[]).ok();
    let stolen = Watch::open(&laptop, &lost.kubeconfig());
    let mut own = Watch::open(&laptop, &desk.kubeconfig());

    let removed = desk.coracle(&["members", "remove", "third"]);
    for advice in [
        "coracle keys replace\n",
        "Change their values afterwards:\n  default/password\n",
    ] {
        assert!(
            removed.code == Some(0) && removed.stderr.contains(advice),
            "{removed:?}"
        );
    }
    assert!(!removed.stderr.contains("bootstrap-token"), "{removed:?}");
    stolen.until_ended();
    for member in [&desk, &laptop] {
        check_unauthorized(read_secret(member, &lost.kubeconfig(), &[]));
        read_secret(member, &laptop.kubeconfig(), &[]).ok();
    }
    assert!(!own.has_exited());
    assert!(join_error(&desk, &of_lost).contains("it is unknown"));
    let newcomer = desk.joined(&of_desk, &["--name", "fourth", "--nodes", "0"]);
    let left = newcomer.coracle(&["members", "remove", "fourth"]);
    assert!(
        left.code == Some(0) && left.stderr.contains("own token, which is revoked now"),
        "{left:?}"
    );
}

fn a_revoked_user_loses_open_connections_and_can_be_added_again() {
    let mut cluster = Cluster::with(&Options {
        arguments: &["--nodes", "0"],
        ..Options::default()
    });
    create_secret(&cluster);
    let add = |cluster: &Cluster, name: &str, file: &str| {
        cluster
            .coracle(&[
                "user",
                "add",
                name,
                "--group",
                "system:masters",
                "--output",
                file,
            ])
            .ok();
        cluster.path(file)
    };
    let jane = add(&cluster, "jane", "jane");
    let joe = add(&cluster, "joe", "joe");
    let watch = Watch::open(&cluster, &jane);
    let connected = Http::new(&jane, Token::Admin);
    assert_eq!(connected.get(SECRET).code, 200);
    cluster.coracle(&["user", "revoke", "jane"]).ok();
    watch.until_ended();
    assert_eq!(connected.get(SECRET).code, 401);
    let again = add(&cluster, "jane", "jane-again");
    cluster.signal("KILL");
    cluster.start(&["--nodes", "0"]);
    check_unauthorized(read_secret(&cluster, &jane, &[]));
    for valid in [joe, again] {
        read_secret(&cluster, &valid, &[]).ok();
    }
}

fn a_member_that_starts_without_a_majority_does_not_trust_a_revoked_certificate() {
    let mut desk = Cluster::with(&Options {
        arguments: &["--nodes", "0"],
        ..Options::default()
    });
    let mut laptop = desk.joined(&token(&desk), &["--name", "laptop", "--nodes", "0"]);
    laptop
        .coracle(&[
            "user",
            "add",
            "jane",
            "--group",
            "system:masters",
            "--output",
            "jane",
        ])
        .ok();
    // The laptop misses the revocation.
    laptop.signal("KILL");
    desk.coracle(&["user", "revoke", "jane"]).ok();
    desk.signal("KILL");
    laptop.begin(program(laptop.directory()), &["up", "--nodes", "0"]);
    let ask = |kubeconfig: &Path, method, path| {
        Http::without_retries(kubeconfig).send(method, path, "", Vec::new())
    };
    eventually(
        "the administrator's token works without the cluster",
        || {
            let response = ask(&laptop.kubeconfig(), "GET", "/coracle/v1/members")?;
            if response.code == 200 {
                Ok(())
            } else {
                Err(response.text)
            }
        },
    );
    let response =
        ask(&laptop.path("jane"), "POST", "/coracle/v1/shutdown").expect("the member answers");
    assert_eq!(response.code, 503, "{}", response.text);
}

fn nothing_on_the_disk_of_a_removed_machine_opens_the_cluster_with_new_keys() {
    let [mut desk, laptop, mut thief] = three();
    let sleeper = desk.joined(&token(&desk), &["--name", "sleeper", "--nodes", "0"]);
    create_secret(&desk);
    desk.kubectl("create clusterrolebinding operators --clusterrole=cluster-admin --serviceaccount=default:default");
    // The disk has every join token in its state, and may have a copy of another machine's
    // kubeconfig.
    let join_token = token(&desk);
    let copied = thief.path("copied");
    fs::copy(desk.kubeconfig(), &copied).expect("it is copied");
    thief.get(SECRET);
    thief.kill();
    desk.coracle(&["members", "remove", "third"]).ok();

    // The thief turns the disk into a separate cluster, and uses it to sign with the stolen keys.
    thief
        .coracle(&[
            "recover",
            "--force-new-cluster",
            "--yes",
            "--data-dir",
            "data",
        ])
        .ok();
    thief.start(&["--nodes", "0"]);
    thief
        .coracle(&[
            "user",
            "add",
            "root",
            "--group",
            "system:masters",
            "--output",
            "forged",
        ])
        .ok();
    let forged = thief.path("forged");
    let signed = thief.kubectl("create token default");
    let bearers: [(&Path, &[&str]); 2] = [(&copied, &[]), (&copied, &["--token", signed.trim()])];
    for (kubeconfig, more) in bearers.into_iter().chain([(forged.as_path(), &[][..])]) {
        read_secret(&laptop, kubeconfig, more).ok();
    }
    let watch = Watch::open(&laptop, &forged);
    let at_sleeper = thief.path("at-sleeper");
    let text = fs::read_to_string(&forged).expect("it can be read");
    fs::write(
        &at_sleeper,
        text.replace(&thief.address(), &sleeper.address()),
    )
    .expect("it is written");
    let waiting = Http::new(&at_sleeper, Token::Admin);
    assert_eq!(waiting.get(SECRET).code, 200);

    // The thief leaves a join token for the next generation of keys.
    desk.kubectl(
        "create secret generic bootstrap-token-abcdef -n kube-system --type=bootstrap.kubernetes.io/token \
         --from-literal=token-id=abcdef --from-literal=token-secret=0123456789abcdef --from-literal=usage-coracle-join=true \
         --from-literal=expiration=2200-01-01T00:00:00Z --from-literal=coracle-key-generation=1",
    );
    sleeper.send_signal("STOP");
    let replaced = desk.coracle(&["keys", "replace"]).ok();
    assert!(
        replaced.contains("sleeper gets the new keys when it next reaches the cluster"),
        "{replaced}"
    );
    watch.until_ended();
    // The member that wakes up receives this write before it has the new keys.
    let door =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "door"}}).to_string();
    let written = std::thread::scope(|scope| {
        let write = scope
            .spawn(|| waiting.send("POST", CONFIG_MAPS, "application/json", door.into_bytes()));
        sleeper.send_signal("CONT");
        write.join().expect("it does not panic")
    });
    assert!(
        !written.as_ref().is_ok_and(|response| response.code < 400),
        "{written:?}"
    );
    eventually("the member that was offline has new credentials", || {
        let ran = sleeper.run(&["get", "--raw", SECRET]);
        if ran.code == Some(0) {
            Ok(())
        } else {
            Err(ran)
        }
    });
    assert!(
        desk.kubectl_fails("get configmap door")
            .contains("NotFound")
    );

    desk.signal("KILL");
    desk.start(&[]);
    for member in [&desk, &laptop, &sleeper] {
        read_secret(member, &laptop.kubeconfig(), &[]).ok();
        check_unauthorized(read_secret(member, &thief.kubeconfig(), &[]));
        for (kubeconfig, more) in bearers {
            check_unauthorized(read_secret(member, kubeconfig, more));
        }
        read_secret(member, &forged, &[]).fails();
    }
    // The first part of a token is public, so the thief can combine an old secret with the new CA's
    // hash.
    let new = token(&desk);
    let (_, secret) = join_token.split_once("::").expect("a token has two parts");
    let (hash, _) = new.split_once("::").expect("a token has two parts");
    for secret in [secret, "abcdef.0123456789abcdef"] {
        assert!(join_error(&laptop, &format!("{hash}::{secret}")).contains("it is unknown"));
    }
}

/// Returns the last line of a pod that keeps printing its token.
pub(crate) fn token_of(cluster: &Cluster, pod: &str) -> Result<String, CommandOutput> {
    let ran = cluster.coracle(&["logs", pod, "--tail=2"]);
    let whole = ran
        .stdout
        .lines()
        .rev()
        .find_map(|line| line.strip_suffix(" end"))
        .map(str::to_owned);
    whole.ok_or(ran)
}

fn pods_members_and_backups_keep_working_with_new_keys() {
    let mut desk = Cluster::with(&Options {
        arguments: &["--name", "desk"],
        ..Options::default()
    });
    let invitation = token(&desk);
    let mut laptop = desk.joined(&invitation, &["--name", "laptop"]);
    create_secret(&desk);
    desk.kubectl("create clusterrolebinding operators --clusterrole=cluster-admin --serviceaccount=default:default");
    let guest = Guest::new()
        .cat("token")
        .print(" end\n")
        .sleep(300)
        .forever()
        .wat();
    for (member, name) in [(&desk, "desk"), (&laptop, "laptop")] {
        member.import("operator:1", &guest);
        let spec = json!({"nodeName": name, "containers": [{"name": "c", "image": "operator:1"}]});
        desk.apply(
            &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
                .to_string(),
        );
        eventually("the pod runs", || token_of(&desk, name));
    }
    // A program reads its CA once, but rereads its token.
    let first = desk.path("first");
    let remote = Cluster::not_started();
    fs::copy(desk.kubeconfig(), &first).expect("it is copied");
    remote.write("kubeconfig", &desk.coracle(&["kubeconfig", "--print"]).ok());
    let keys = desk.kubectl("get --raw /openid/v1/jwks");
    let authentication = "get configmap -n kube-system extension-apiserver-authentication -o jsonpath={.data.requestheader-client-ca-file}";
    let front_proxy = desk.kubectl(authentication);

    laptop.signal("KILL");
    for _ in 0..2 {
        remote.coracle(&["keys", "replace"]).ok();
    }
    read_secret(&desk, &remote.kubeconfig(), &[]).ok();
    // The command that it originally joined with still starts it.
    laptop.run_program(
        program(laptop.directory()),
        &["join", &desk.address(), "--token", &invitation],
    );
    let authority = fs::read_to_string(desk.data_dir().join("ca.crt")).expect("it exists");
    for pod in ["desk", "laptop"] {
        eventually("the pod has a valid token", || {
            let ran = read_secret(&laptop, &first, &["--token", &token_of(&desk, pod)?]);
            if ran.code == Some(0) {
                Ok(())
            } else {
                Err(ran)
            }
        });
    }
    assert_eq!(
        desk.kubectl("get pod desk -o jsonpath={.status.containerStatuses[0].restartCount}"),
        "0"
    );
    eventually("the new keys are published", || {
        let published = desk
            .run(&[
                "get",
                "configmap",
                "kube-root-ca.crt",
                "-o",
                r"jsonpath={.data.ca\.crt}",
            ])
            .ok();
        if published == authority && desk.kubectl(authentication) != front_proxy {
            Ok(())
        } else {
            Err(published)
        }
    });
    assert_ne!(laptop.kubectl("get --raw /openid/v1/jwks"), keys);
    let newcomer = laptop.joined(&token(&laptop), &["--name", "newcomer", "--nodes", "0"]);
    read_secret(&desk, &newcomer.kubeconfig(), &[]).ok();
    drop((laptop, newcomer));

    desk.write("passphrase", "correct horse battery");
    desk.coracle(&[
        "snapshot",
        "save",
        "backup",
        "--passphrase-file",
        "passphrase",
    ])
    .ok();
    desk.signal("INT");
    fs::remove_dir_all(desk.data_dir()).expect("it is removed");
    desk.coracle(&[
        "snapshot",
        "restore",
        "backup",
        "--passphrase-file",
        "passphrase",
        "--data-dir",
        "data",
    ])
    .ok();
    desk.coracle(&["keys", "rotate", "--data-dir", "data"]).ok();
    desk.start(&["--listen", &format!("{}:0", desk.ip()), "--nodes", "0"]);
    read_secret(&desk, &remote.kubeconfig(), &[]).ok();
    check_unauthorized(read_secret(&desk, &first, &[]));
}

fn members_of_one_process_replace_their_keys_in_memory() {
    let arguments = &["--members", "3", "--nodes", "0"];
    let cluster = Cluster::with(&Options {
        arguments,
        memory: true,
        ..Options::default()
    });
    create_secret(&cluster);
    let old = cluster.path("old");
    fs::copy(cluster.kubeconfig(), &old).expect("it is copied");
    cluster.coracle(&["keys", "replace"]).ok();
    for verb in ["stop", "start"] {
        cluster.coracle(&["members", verb, "2"]).ok();
    }
    assert_eq!(
        Http::new(&cluster.kubeconfig(), Token::Admin)
            .get(SECRET)
            .code,
        200
    );
    assert_eq!(Http::new(&old, Token::Admin).get(SECRET).code, 401);
}

fn the_token_of_a_secret_ends_with_its_secret_its_account_or_the_keys() {
    const SECRET: &str = "apiVersion: v1\nkind: Secret\ntype: kubernetes.io/service-account-token\n\
        metadata: {name: robot, annotations: {kubernetes.io/service-account.name: robot}}";
    let cluster = Cluster::up();
    let whoami = |token: &str| cluster.run(&["auth", "whoami", "--token", token]);
    let valid = || {
        eventually("the Secret has a valid token", || {
            let token = cluster
                .run(&[
                    "get",
                    "secret",
                    "robot",
                    "--template={{base64decode .data.token}}",
                ])
                .stdout;
            let ran = whoami(&token);
            if ran.stdout.contains("system:serviceaccount:default:robot") {
                Ok(token)
            } else {
                Err(ran)
            }
        })
    };
    cluster.kubectl("create serviceaccount robot");
    cluster.apply(SECRET);
    let first = valid();
    cluster.kubectl("delete secret robot");
    cluster.apply(SECRET);
    let second = valid();
    check_unauthorized(whoami(&first));
    cluster.coracle(&["keys", "replace"]).ok();
    let third = valid();
    check_unauthorized(whoami(&second));
    cluster.kubectl("delete serviceaccount robot");
    check_unauthorized(whoami(&third));
    cluster.kubectl("wait --for=delete secret/robot --timeout=60s");
}

fn a_user_is_told_that_the_certificate_expires_soon_or_has_expired() {
    let cluster = Cluster::with(&Options::default());
    let coracle = |line: &str| cluster.coracle(&line.split(' ').collect::<Vec<_>>());
    for (user, days, warnings) in [("jane", 13, 1), ("joe", 15, 0)] {
        coracle(&format!(
            "user add {user} --group system:masters --days {days}"
        ))
        .ok();
        let file = format!("{user}.kubeconfig");
        let kubectl = kubectl_at(&cluster, &cluster.path(&file), &["get", "nodes"]);
        for output in [
            crate::harness::finish(kubectl),
            coracle(&format!("image ls --kubeconfig {file}")),
        ] {
            let printed = output.stderr.matches("your client certificate expires at");
            assert_eq!(printed.count(), warnings, "{output:?}");
            output.ok();
        }
    }

    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    cluster.write("old.crt", &params.self_signed(&key).unwrap().pem());
    cluster.write("old.key", &key.serialize_pem());
    cluster.kubectl("config set-credentials old --kubeconfig joe.kubeconfig --client-certificate old.crt --client-key old.key");
    cluster.kubectl("config set-context coracle --kubeconfig joe.kubeconfig --user old");
    let error = coracle("image ls --kubeconfig joe.kubeconfig").fails();
    assert!(
        error.contains("your client certificate expired at 2020-01-01"),
        "{error}"
    );
}
