//! Tests of the worker, cluster, policy and token commands.

use std::io;

use super::*;

#[test]
fn worker_and_gpu_commands() {
    check(
        "workers",
        expect![[r#"
        ID  NAME       STATUS      CPUS    MEMORY  GPUS  RUNNING  REASON
        w1  gpu-box-1  READY     1.5/64  64G/512G   1/8        1  -
        w2  gpu-box-2  DRAINING  1.5/64  64G/512G   1/8        1  new driver
    "#]],
    );
    check(
        "workers -o wide",
        expect![[r#"
            ID  NAME       STATUS      CPUS    MEMORY  GPUS  RUNNING  REASON      ADDRESS    HEARD  VERSION  ENFORCES     LABELS
            w1  gpu-box-1  READY     1.5/64  64G/512G   1/8        1  -           10.0.0.5  1s ago  0.2.0    memory,cpus  zone=a
            w2  gpu-box-2  DRAINING  1.5/64  64G/512G   1/8        1  new driver  10.0.0.5  1s ago  0.2.0    cpus         zone=a
        "#]],
    );
    check(
        "inspect gpu-box-2",
        expect![[r#"
            Worker        w2 (gpu-box-2)
            State         DRAINING
            Reason        new driver on monday
            Address       10.0.0.5
            Version       0.2.0
            CPUs          1.5 of 64 in use
            Memory        64G of 512G in use
            GPUs          1 of 8 in use
            Running       1 task
            Labels        zone=a
            Enforces      cpus
            Job tracking  control groups
            Registered    Jan 30 08:13 (1d3h ago)
        "#]],
    );
    check(
        "inspect gpu-box-7",
        expect![[r#"
            ! drigs: there is no worker `gpu-box-7`, and you have no job of that name; another user's job needs its ID
            exit 3
        "#]],
    );
    check(
        "workers -o json",
        expect![[r#"
            [
              {
                "address": "10.0.0.5",
                "cpus": 64,
                "cpus_used": 1.5,
                "ephemeral": false,
                "gpus": 8,
                "gpus_used": 1,
                "isolation": {
                  "cpus": true,
                  "how": "control groups",
                  "memory": true
                },
                "labels": {
                  "zone": "a"
                },
                "last_heartbeat_ms_ago": 1200,
                "memory": 549755813888,
                "memory_used": 68719476736,
                "name": "gpu-box-1",
                "reason": null,
                "registered_at": "2026-01-30T08:13:20.000Z",
                "running": 1,
                "state": "READY",
                "version": "0.2.0",
                "worker_id": "w1"
              },
              {
                "address": "10.0.0.5",
                "cpus": 64,
                "cpus_used": 1.5,
                "ephemeral": false,
                "gpus": 8,
                "gpus_used": 1,
                "isolation": {
                  "cpus": true,
                  "how": "control groups",
                  "memory": false
                },
                "labels": {
                  "zone": "a"
                },
                "last_heartbeat_ms_ago": 1200,
                "memory": 549755813888,
                "memory_used": 68719476736,
                "name": "gpu-box-2",
                "reason": "new driver\non monday",
                "registered_at": "2026-01-30T08:13:20.000Z",
                "running": 1,
                "state": "DRAINING",
                "version": "0.2.0",
                "worker_id": "w2"
              }
            ]
        "#]],
    );
    check(
        "worker resume w1 -o json",
        expect![[r#"
        {
          "done": "resumed",
          "worker": "w1"
        }
        ! resumed w1
    "#]],
    );
    check_calls(
        "worker drain gpu-box-1 --reason 'new driver'",
        expect![[r#"
        ! draining gpu-box-1
        ? worker gpu-box-1 Drain { reason: "new driver" }
    "#]],
    );
    check_calls(
        "worker resume w1",
        expect![[r#"
        ! resumed w1
        ? worker w1 Resume
    "#]],
    );
    check_calls(
        "worker delete w1 --yes",
        expect![[r#"
        ! forgotten w1
        ? worker w1 Forget
    "#]],
    );
    check(
        "gpus",
        expect![[r#"
            WORKER     GPU    MODEL                  FREE  MEMORY  USED  STATE    HELD BY
            gpu-box-1  gpu-0  NVIDIA A100-SXM4-80GB    0B     80G   70G  HEALTHY  14.3.1
            gpu-box-1  gpu-1  NVIDIA A100-SXM4-80GB   80G     80G    0B  HEALTHY  -
            gpu-box-2  gpu-0  NVIDIA A100-SXM4-80GB   80G     80G    0B  HEALTHY  -
        "#]],
    );
    check(
        "gpus --free -o wide",
        expect![[r#"
            WORKER     GPU    MODEL                  FREE  MEMORY  USED  STATE    HELD BY  FOREIGN  BUSY  TEMP  POWER   CC  UUID        REASON
            gpu-box-1  gpu-1  NVIDIA A100-SXM4-80GB   80G     80G    0B  HEALTHY  -             0B     -     -   300W  8.0  GPU-0000-1  -
            gpu-box-2  gpu-0  NVIDIA A100-SXM4-80GB   80G     80G    0B  HEALTHY  -             0B     -     -   300W  8.0  GPU-0002-0  -
        "#]],
    );
}

#[test]
fn cluster_policy_and_queue_commands() {
    check(
        "status",
        expect![[r#"
            Cluster      c-1, version 0.2.0
            Controllers  2 of 3 reachable, leader is 2
            Redundancy   survives no more controller failures (2 of 3 voters up)
            Workers      2 of 3 ready
            CPUs         1.5 of 64 in use
            Memory       0B of 0B in use
            GPUs         1 of 8 in use
            Waiting      0 tasks, and 0 held or blocked
            Running      0 tasks, 0 starting, 0 recovering
            Finished     0 completed, 0 failed, 0 cancelled
            Submitted    16 jobs so far
            Protection   off, so one job can take all of a machine's memory, processes or disk
                         to turn it on: drigs settings set --protection true
        "#]],
    );
    check(
        "status -o json",
        expect![[r#"
        {
          "cluster_id": "c-1",
          "controllers": 3,
          "controllers_reachable": 2,
          "cpus": 64,
          "cpus_used": 1.5,
          "gpus": 8,
          "gpus_used": 1,
          "jobs_submitted": 16,
          "leader": 2,
          "memory": 0,
          "memory_used": 0,
          "problems": [],
          "tasks": {
            "cancelled": 0,
            "completed": 0,
            "failed": 0,
            "pending": 0,
            "queued": 0,
            "recovering": 0,
            "running": 0,
            "scheduled": 0
          },
          "version": "0.2.0",
          "workers": 3,
          "workers_ready": 2
        }
    "#]],
    );
    check(
        "cluster status",
        expect![[r#"
            Cluster c-1: controller 2 is the leader in term 7, feature level 1 (reported by controller 1)

            ID  ADDRESS        ROLE    REACHABLE  APPLIED  LAG  STATE HASH  VERSION  LEVEL
             1  10.0.0.1:7070  VOTER   yes            100    0  5f3759df00  0.2.0        2
             2  10.0.0.2:7070  LEADER  yes            100    0  5f3759df00  0.2.0        2
             3  10.0.0.3:7070  VOTER   -              100    -  5f3759df00  0.2.0        2
        "#]],
    );
    let forming = Fake { is_forming: true, ..Fake::default() };
    expect![[r#"
        Not in a cluster yet, waiting: controller 2 at 10.0.0.2:7070 does not answer (reported by controller 1)

        ID  ADDRESS        ROLE   REACHABLE  APPLIED  LAG  STATE HASH  VERSION  LEVEL
         1  10.0.0.1:7070  VOTER  yes              -    -  -           -            -
         2  10.0.0.2:7070  VOTER  no               -    -  -           -            -
        exit 4
    "#]]
    .assert_eq(&run_on(&forming, "cluster status"));
    check_calls(
        "cluster add 4 10.0.0.4:7070",
        expect![[r#"
            ! added controller 4 at 10.0.0.4:7070 as a voter
            ? member Add { id: 4, address: "10.0.0.4:7070" }
            ? cluster
            ? member Promote { id: 4 }
        "#]],
    );
    check_calls(
        "cluster replace 3 4=10.0.0.4:7070",
        expect![[r#"
            ! added controller 4 at 10.0.0.4:7070 as a voter
            ! removed controller 3
            ? cluster
            ? member Add { id: 4, address: "10.0.0.4:7070" }
            ? cluster
            ? member Replace { old: 3, new: 4 }
        "#]],
    );
    check_calls(
        "cluster replace 9 8=10.0.0.8:7070",
        expect![[r#"
        ! drigs: there is no controller 9
        exit 3
        ? cluster
    "#]],
    );
    check_calls(
        "cluster replace 3 3=10.0.0.4:7070",
        expect![[r#"
            ! drigs: controller 3 cannot replace itself: the new controller needs an ID other than 3; to change a controller's address, use `drigs cluster move`
            exit 2
            ? cluster
        "#]],
    );
    check_calls(
        "cluster replace 3 10.0.0.4",
        expect![[r#"
            usage: NEW: `10.0.0.4` is not ID=HOST:PORT, such as 4=ctl4:7070
        "#]],
    );
    check_calls(
        "cluster move 3 10.0.0.9:7070",
        expect![[r#"
            ! changed the address of controller 3 to 10.0.0.9:7070
            ? member Move { id: 3, address: "10.0.0.9:7070" }
        "#]],
    );
    check_calls(
        "cluster remove 1",
        expect![[r#"
        ! removed controller 1
        ? member Remove { id: 1 }
    "#]],
    );
    check_calls(
        "cluster transfer-leader",
        expect![[r#"
            ! leadership transferred
            ? member TransferLeader { to: None }
        "#]],
    );
    check_calls(
        "cluster transfer-leader 3",
        expect![[r#"
            ! controller 3 is now the leader
            ? member TransferLeader { to: Some(3) }
        "#]],
    );
    check(
        "policy set --ageing 10m",
        expect![[r#"
            ! policy: priority best-fit, ageing 10m, preemptions 3
        "#]],
    );
    check(
        "policy set drf --preemptions 0 -o json",
        expect![[r#"
            {
              "ageing_interval": null,
              "order": "drf",
              "placement": "best-fit",
              "preemptions": 0
            }
            ! policy: drf best-fit, ageing none, preemptions 0
        "#]],
    );
    check(
        "quota set ann --max-gpus 4 -o json",
        expect![[r#"
            {
              "done": "changed",
              "user": "ann"
            }
            ! changed the quota of ann: at most 4 GPUs (running jobs continue, even above this limit), weight 1
        "#]],
    );
    check(
        "queue list",
        expect![[r#"
            NAME     STATE  PRIORITY  WEIGHT  MAX GPUS  GUARANTEED  WAITING  ACTIVE
            default  OPEN          0       1         -           0        2       4
            night    OPEN          0       1         4           0        2       4
        "#]],
    );
    check_calls(
        "queue set night --weight 5 --max-gpus none --close",
        expect![[r#"
            ! changed queue night
            ? queues
            ? queue night Queue { priority: 0, weight: 5, max_gpus: None, guaranteed_gpus: 0, idle_gpus: IdleGpuRule { warning: None, timeout: None }, open: false, users: {}, limits: None }
        "#]],
    );
    check_calls(
        "queue set night --users ann,bob",
        expect![[r#"
            ! changed queue night
            ? queues
            ? queue night Queue { priority: 0, weight: 1, max_gpus: Some(4), guaranteed_gpus: 0, idle_gpus: IdleGpuRule { warning: None, timeout: None }, open: true, users: {UserName("ann"), UserName("bob")}, limits: None }
        "#]],
    );
    check(
        "queue set night --users all,ann",
        expect![[r#"
            usage: --users: `all` cannot be combined with user names, because it already means every user; give either `all` or a list of users
        "#]],
    );
    check(
        "-o wide queue list",
        expect![[r#"
        NAME     STATE  PRIORITY  WEIGHT  MAX GPUS  GUARANTEED  WAITING  ACTIVE  USERS
        default  OPEN          0       1         -           0        2       4  all
        night    OPEN          0       1         4           0        2       4  all
    "#]],
    );
    check_calls(
        "queue set new",
        expect![[r#"
            ! created queue new
            ? queues
            ? queue new Queue { priority: 0, weight: 1, max_gpus: None, guaranteed_gpus: 0, idle_gpus: IdleGpuRule { warning: None, timeout: None }, open: true, users: {}, limits: None }
        "#]],
    );
}

#[test]
fn broken_pipe_exits_with_zero() {
    let failure = crate::Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
    assert_eq!((failure.code, failure.message.as_str()), (0, ""));
}

#[test]
fn backup_restore_and_recover() {
    check(
        "cluster inspect-backup b.drigs",
        expect![[r#"
            Backup       b.drigs, 4096 bytes, verified
            Cluster      c-1
            Taken        11:00:00 (1h ago) by controller 2, version 0.2.0
            State        entry 100 of term 7, hash 5f3759df00, feature level 1
            Jobs         16 submitted; 3 tasks running; 2 workers registered
        "#]],
    );
    check(
        "cluster backup --data-dir /d b.drigs",
        expect![[r#"
            Backup       b.drigs, 4096 bytes, verified
            Cluster      c-1
            Taken        11:00:00 (1h ago) by controller 2, version 0.2.0
            State        entry 100 of term 7, hash 5f3759df00, feature level 1
            Jobs         16 submitted; 3 tasks running; 2 workers registered
            Missing      5 log entries that this controller had not applied, so the backup lacks the newest changes; start the controller and repeat the backup
        "#]],
    );
    check(
        "cluster backup --data-dir /d -",
        expect![[r#"
            ! drigs: --data-dir needs an output file, because a backup on stdout cannot be verified
            exit 2
        "#]],
    );
    check_calls(
        "cluster backup --state-only -",
        expect![[r#"
            a backup! backup complete; verify the saved file with `drigs cluster inspect-backup FILE`
            ? backup
        "#]],
    );
    check(
        "cluster restore b.drigs --data-dir /d --id 1 --peers 1=a:7070,2=b:7070",
        expect![[r#"
            Restored new cluster c-2 in /d from b.drigs, taken 11:00:00.

            Changes made after the backup are lost:
            - Work that was running (3 tasks) stays RECOVERING, without a timeout, until its worker reconnects
              or you run `drigs worker delete NAME`.
            - Jobs that were waiting may have run since. They start only after every worker in the backup (2) has
              reconnected or been forgotten. Jobs that finished in the meantime run again.
            - Jobs submitted after the backup are unknown. Workers stop them on reconnecting.
            - Workers of cluster c-1 are rejected, because that cluster may still be running. If it is permanently gone, restore with --adopt-workers.

            Next:
              drigs-controller --id 1 --peers 1=a:7070 --data-dir /d …
              drigs cluster add ID HOST:7070      for each additional controller, started with an empty data directory
        "#]],
    );
    check(
        "cluster restore b.drigs --data-dir /d --id 3 --peers 1=a:7070",
        expect![[r#"
            ! drigs: --peers 1=a:7070 has no address for controller 3; add 3=HOST:PORT
            exit 2
        "#]],
    );
    check(
        "cluster recover --data-dir /d --confirm c-9",
        expect![[r#"
            ! Controller 1 (10.0.0.1:7070) will become the only member of cluster c-1. Controllers to remove: 2 at 10.0.0.2:7070.
            ! Its log ends with entry 100 of term 7, written 11:59:00 (1m ago).
            ! 
            ! Risks:
            ! - Changes committed after that entry will be lost: submissions, cancellations and task results.
            ! - The last 2 log entries may not have been committed. They will be treated as committed.
            ! - If the other controllers are still running and connected, they will continue as a separate cluster.
            !   Recover only if they and their data are permanently lost.
            ! drigs: recovery aborted: `c-9` does not match the cluster ID c-1
            exit 2
        "#]],
    );
    check(
        "cluster recover --data-dir /sure --confirm c-9",
        expect![[r#"
            ! Controller 1 (10.0.0.1:7070) will become the only member of cluster c-1. Controllers to remove: 2 at 10.0.0.2:7070.
            ! Its log ends with entry 100 of term 7, written 11:59:00 (1m ago).
            ! 
            ! Risks:
            ! - Changes committed after that entry will be lost: submissions, cancellations and task results.
            ! - If the other controllers are still running and connected, they will continue as a separate cluster.
            !   Recover only if they and their data are permanently lost.
            ! drigs: recovery aborted: `c-9` does not match the cluster ID c-1
            exit 2
        "#]],
    );
    check(
        "cluster recover --data-dir /d --yes",
        expect![[r#"
            Controller 1 is now the only member of cluster c-1-g2, generation 2.
            The removed controllers will be rejected, and will shut down when they learn of the recovery.
            Running jobs continue, and do not time out before their worker reconnects. Jobs that were already waiting
            start only after every worker has reconnected or been removed with `drigs worker delete NAME`.

            Next:
              drigs-controller --id 1 --peers 1=10.0.0.1:7070 --data-dir /d …
              drigs cluster add ID HOST:7070      for each additional controller, with an empty data directory and an unused ID
            ! Controller 1 (10.0.0.1:7070) will become the only member of cluster c-1. Controllers to remove: 2 at 10.0.0.2:7070.
            ! Its log ends with entry 100 of term 7, written 11:59:00 (1m ago).
            ! 
            ! Risks:
            ! - Changes committed after that entry will be lost: submissions, cancellations and task results.
            ! - The last 2 log entries may not have been committed. They will be treated as committed.
            ! - If the other controllers are still running and connected, they will continue as a separate cluster.
            !   Recover only if they and their data are permanently lost.
        "#]],
    );
}

#[test]
fn recover_aborts_if_peers_have_a_quorum() {
    let fake = Fake { peers_up: true, ..Fake::default() };
    let refused = run_on(&fake, "cluster recover --data-dir /d --yes");
    let reason = "recovery aborted: controller 2 at 10.0.0.2:7070 is running, and the cluster has a leader and a quorum";
    assert!(refused.contains(reason) && refused.ends_with("exit 1\n"), "{refused}");
    let done = run_on(&fake, "cluster recover --data-dir /d --yes --abandon-majority");
    assert!(done.contains("the only member of cluster c-1-g2"), "{done}");
}

#[test]
fn recover_aborts_if_a_peer_has_a_newer_log() {
    // The data directory ends with entry 100 of term 7.
    let ends = [(7, 101, true), (8, 90, true), (7, 100, false), (6, 200, false)];
    for (term, index, is_newer) in ends {
        let survivor = ClusterView {
            cluster_id: String::from("c-1"),
            answered_by: 3,
            last_log: Some(index),
            last_log_term: Some(term),
            ..ClusterView::default()
        };
        let fake = Fake { peers_up: true, cluster: Some(survivor), ..Fake::default() };
        let output = run_on(&fake, "cluster recover --data-dir /d --yes");
        let reason = format!(
            "recovery aborted: controller 3 has a newer log, up to entry {index} of term {term}"
        );
        assert_eq!(output.contains(&reason), is_newer, "{output}");
        assert_eq!(output.contains("the only member of cluster c-1-g2"), !is_newer, "{output}");
        let done = run_on(&fake, "cluster recover --data-dir /d --yes --abandon-majority");
        assert!(done.contains("the only member of cluster c-1-g2"), "{done}");
    }
}

#[test]
fn recover_reports_that_a_removed_controller_cannot_rejoin() {
    let recovered = ClusterView {
        cluster_id: String::from("c-1-g2-0a0b0c0d"),
        answered_by: 2,
        ..ClusterView::default()
    };
    let fake = Fake { peers_up: true, cluster: Some(recovered), ..Fake::default() };
    let refused = run_on(&fake, "cluster recover --data-dir /d --yes");
    let reason = "was already recovered without controller 1, so controller 1 cannot rejoin";
    assert!(refused.contains(reason) && refused.ends_with("exit 1\n"), "{refused}");
    assert!(!refused.contains("will rejoin"), "{refused}");
}

#[test]
fn tokens() {
    check(
        "token list",
        expect![[r#"
        NAME      ROLE           USER  CREATED       EXPIRES
        ann-1     viewer         ann   Jan 30 08:13  never
        rack      join (2 left)  -     Jan 30 08:13  EXPIRED
        worker-7  worker         -     Jan 30 08:13  12:10:00
    "#]],
    );
    check_calls(
        "token delete ann-1 rack",
        expect![[r#"
        ! revoked ann-1
        ! revoked rack
        ? Revoke { name: TokenName("ann-1") }
        ? Revoke { name: TokenName("rack") }
    "#]],
    );
    check(
        "token create --role viewer",
        expect![[r#"
            ! drigs: --role viewer requires --user NAME
            exit 2
        "#]],
    );
    check(
        "token create --user ann --uses 2",
        expect![[r#"
            ! drigs: --uses requires --role worker
            exit 2
        "#]],
    );
    check_calls(
        "token list --output json",
        expect![[r#"
        [
          {
            "created_at": "2026-01-30T08:13:20.000Z",
            "expires_at": null,
            "name": "ann-1",
            "person": {
              "role": "viewer",
              "user": "ann"
            }
          },
          {
            "created_at": "2026-01-30T08:13:20.000Z",
            "expires_at": "2026-01-31T11:59:50.000Z",
            "join": {
              "uses": 2
            },
            "name": "rack"
          },
          {
            "created_at": "2026-01-30T08:13:20.000Z",
            "expires_at": "2026-01-31T12:10:00.000Z",
            "name": "worker-7",
            "worker": {
              "uuid": "00000000-0000-0000-0000-000000000007"
            }
          }
        ]
        ? tokens
    "#]],
    );
}

/// A new token is printed once, alone on stdout, and only its hash is sent to the cluster.
#[test]
fn token_create_sends_only_the_hash() {
    let fake = Fake::default();
    let text = run_on(&fake, "token create --user 'Ann B' --expires 30d");
    let token = text.lines().next().unwrap();
    let name = token.strip_prefix("drigs_").unwrap().rsplit_once('_').unwrap().0;
    assert!(name.starts_with("AnnB-"), "{text}");
    let note = format!(
        "! created token {name}, valid for 30d; copy the token now, because it will not be shown again:"
    );
    assert_eq!(text.lines().skip(1).collect::<Vec<_>>(), [note]);
    let calls = fake.calls.lock().unwrap().join("\n");
    assert!(!calls.contains(token) && calls.contains("Create"), "{calls}");
}
