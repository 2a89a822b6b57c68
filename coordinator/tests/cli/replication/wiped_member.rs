//! Tests a member that loses its disk and returns at its old addresses.

use super::{Replica, blobs, start_group, wait_for_group, wait_until};
use crate::toy::TestHome;

const ADMIN: &str = "c0/admin.toml";
const JOIN: [&str; 3] = ["join", "--admin", ADMIN];

/// Starts a coordinator that must exit with `code`, and checks its message.
#[track_caller]
fn assert_refused(home: &TestHome, replica: &mut Replica, args: &[&str], code: i32, text: &str) {
    let exit_code = replica.spawn(home, args).exit_code();
    let log = replica.log(home);
    assert!(exit_code == Some(code) && log.contains(text), "{log}");
}

#[test]
#[ignore = "slow: waits for several elections"]
fn a_wiped_member_replaces_its_former_self_and_creates_no_second_cluster() {
    let home = TestHome::with_toy();
    let mut replicas = ["c0", "c1", "c2"].map(Replica::new);
    let mut running = start_group(&home, &mut replicas);
    let members = || home.run(&["coordinator", "members", "--json", "--admin", ADMIN]);
    home.run(&["model", "push", "toy", "--admin", ADMIN])
        .expect(0);
    wait_for_group(&home, ADMIN, 3);
    let former_id = replicas[2].id(&home);

    let mut twin = Replica::new("twin");
    twin.peer_address.clone_from(&replicas[2].peer_address);
    assert_refused(
        &home,
        &mut twin,
        &JOIN,
        3,
        &format!("{former_id} is running"),
    );

    drop(running.pop());
    std::fs::remove_dir_all(home.path("c2")).unwrap();
    assert_refused(&home, &mut replicas[2], &["serve"], 2, "second cluster");
    // A pod may get a new IP address, which the others do not dial yet.
    let guarded = ["serve", "--other-coordinator", &replicas[1].service_address];
    assert_refused(
        &home,
        &mut Replica::new("moved"),
        &guarded,
        2,
        "second cluster",
    );

    running.push(replicas[2].start(&home, &JOIN));
    wait_until("the new member has the former one's vote", || {
        let listed = members().expect(0).json();
        assert!(listed["voters"].as_u64() <= Some(3), "{listed}");
        (listed["spare"] == 1 && !listed.to_string().contains(&former_id)).then_some(())
    });
    wait_for_group(&home, ADMIN, 3);
    assert!(blobs(&home, "c2").is_superset(&blobs(&home, "c0")));

    running[1].kill();
    wait_until("two of three coordinators accept a change", || {
        (home.run(&["token", "create", "--admin", ADMIN]).code == Some(0)).then_some(())
    });
    running[2].kill();
    let table = wait_until("the survivor lists the others as away", || {
        let table = home.run(&["coordinator", "members", "--admin", ADMIN]);
        let is_leaderless = table.stderr.contains("there is no leader");
        (is_leaderless && table.stdout.matches(" away ").count() == 2).then_some(table)
    });
    assert!(table.stderr.contains("1 of 3 voters"), "{}", table.stderr);
}
