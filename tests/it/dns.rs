//! Clients, workers and controllers when DNS answers late or never.
//!
//! An unanswered lookup takes 150 s here, longer than every deadline. A program that waits for such a lookup fails its test.

use std::fs;

use crate::listeners::namespace::Namespace;

const SUBMIT: &str = "timeout 100 drigs --deadline 60s submit --hold";

fn machine_with_dns() -> Option<Namespace> {
    let mut machine = Namespace::new()?;
    let configuration = "nameserver 127.0.0.1\noptions timeout:30 attempts:5\n";
    fs::write(machine.path("resolv.conf"), configuration).unwrap();
    fs::write(machine.path("server.py"), include_str!("dns/server.py")).unwrap();
    machine.expect(0, "root", "mount --bind resolv.conf /etc/resolv.conf");
    machine.start("dns", "root", "python3 server.py");
    machine.wait_for("grep listening dns.log");
    Some(machine)
}

fn add_record(machine: &Namespace, host: &str, address: &str, delay_seconds: f64) {
    fs::write(machine.path(host), format!("{address} {delay_seconds}")).unwrap();
}

fn machine_with_controller() -> Option<Namespace> {
    let mut machine = machine_with_dns()?;
    add_record(&machine, "live.test", "127.0.0.1", 0.0);
    add_record(&machine, "slow.test", "127.0.0.1", 1.2);
    machine.start("controller", "root", "env DRIGS_TOKEN=s3cret drigs controller");
    machine.wait_for("curl -fs 127.0.0.1:8000/v1/health");
    Some(machine)
}

/// So many unanswered names that one second for each would exceed the deadlines.
fn unanswered_names() -> String {
    (0..70).map(|number| format!("gone-{number}.test:7070,")).collect()
}

#[test]
fn clients_use_whichever_name_resolves() {
    let Some(machine) = machine_with_controller() else { return };
    for controllers in [
        "gone.test:7070,127.0.0.1:7070",
        &format!("{}live.test:7070", unanswered_names()),
        "slow.test:7070",
        "gone.test:7070,slow.test:7070,127.0.0.1:1",
    ] {
        machine.expect(
            0,
            "root",
            &format!("{SUBMIT} --tls off --token s3cret -H {controllers} -- true"),
        );
        let urls = controllers.replace(":7070", ":8000");
        let python = format!("import drigs; drigs.Client('{urls}', 's3cret').submit(['true'])");
        machine.expect(0, "root", &format!("timeout 100 python3 -c \"{python}\""));
    }
}

#[test]
fn the_error_names_each_controller_with_its_cause() {
    let Some(machine) = machine_with_dns() else { return };
    let command = "timeout 100 drigs -H gone.test:7070,127.0.0.1:1 --deadline 1s jobs";
    let error = crate::lab::text(&machine.run("root", command));
    assert!(error.contains("gone.test:7070 (the host name was not resolved in time)"), "{error}");
    assert!(error.contains("127.0.0.1:1 ("), "{error}");
}

#[test]
fn workers_join_through_whichever_name_resolves() {
    let Some(mut machine) = machine_with_controller() else { return };
    let many = format!("{}live.test:7070", unanswered_names());
    for (name, join) in [("many", many.as_str()), ("slow", "slow.test:7070")] {
        let flags = format!("--tls off --token s3cret --gpus none --name {name} --data-dir {name}");
        machine.start(name, "root", &format!("drigs worker {flags} --join {join}"));
        machine.wait_for(&format!("drigs --token s3cret workers | grep {name}"));
        machine.stop(name, "TERM");
    }
}

#[test]
fn controllers_fail_over_without_dns_and_find_a_member_that_returns() {
    let Some(mut machine) = machine_with_dns() else { return };
    let start = |machine: &mut Namespace, id: u64, address: &str| {
        add_record(machine, &format!("c{id}.test"), address, 0.0);
        let command = format!(
            "drigs controller --id {id} --data-dir c{id} --listen {address}:7070 --http {address}:8000 \
             --peers 1=c1.test:7070,2=c2.test:7070,3=c3.test:7070"
        );
        machine.start(&format!("c{id}"), "root", &command);
    };
    let submit_through = |machine: &Namespace, id: u64| {
        machine.expect(0, "root", &format!("{SUBMIT} -H 127.0.0.{id}:7070 -- true"));
    };
    (1..=3).for_each(|id| start(&mut machine, id, &format!("127.0.0.{id}")));
    (1..=3).for_each(|id| submit_through(&machine, id));
    // Each controller asks all others for their events, and so resolves their names.
    machine.wait_for("for id in 1 2 3; do drigs -H 127.0.0.$id:7070 events; done");
    machine.wait_for("curl -fs 127.0.0.1:8000/v1/health >health");
    let health: serde_json::Value = serde_json::from_str(&machine.read("health")).unwrap();
    let leader = health["leader"].as_u64().unwrap();

    machine.expect(0, "root", "rm c1.test c2.test c3.test");
    machine.stop(&format!("c{leader}"), "KILL");
    (1..=3).filter(|id| *id != leader).for_each(|id| submit_through(&machine, id));

    start(&mut machine, leader, "127.0.0.9");
    machine.wait_for("drigs -H 127.0.0.9:7070 --stale inspect 5");
}
