//! Tests the registry's rules, using fixed timestamps.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use obelysk_net::identity::Id;
use zeroize::Zeroizing;

use super::*;

const NOW: u64 = 1_800_000_000;
const LIFETIME_S: u64 = 86_400;

/// Returns a registry with one join token, whose id is `[1; 16]`. The token is valid for an hour
/// and admits `uses` machines.
fn registry_with_token(uses: u32) -> Registry {
    let mut registry = Registry::default();
    registry
        .add_token(NOW, Id([1; 16]), [9; 32], 3600, uses)
        .expect("the token is added");
    registry
}

fn admit(registry: &mut Registry, now: u64, node: u8) -> Result<(), AdmissionError> {
    registry.admit_node(
        now,
        Id([1; 16]),
        Applicant::new(Id([node; 32]), "n", now),
        LIFETIME_S,
    )
}

#[test]
fn a_token_can_be_used_up_expire_or_be_revoked() {
    let mut registry = registry_with_token(2);
    for node in [1, 1, 2, 1] {
        admit(&mut registry, NOW, node).expect("the node is admitted");
    }
    assert!(matches!(
        admit(&mut registry, NOW, 3),
        Err(AdmissionError::TokenSpent(2))
    ));
    let mut registry = registry_with_token(2);
    admit(&mut registry, NOW + 3599, 1).expect("the token is valid in its last second");
    assert!(matches!(
        admit(&mut registry, NOW + 3600, 1),
        Err(AdmissionError::TokenExpired(0))
    ));
    let mut registry = registry_with_token(2);
    registry
        .revoke_token(Id([1; 16]))
        .expect("the token exists");
    assert!(matches!(
        admit(&mut registry, NOW, 1),
        Err(AdmissionError::TokenRevoked)
    ));
    assert!(matches!(
        registry.revoke_token(Id([2; 16])),
        Err(AdmissionError::NoSuch(_))
    ));
}

#[test]
fn one_use_admits_the_nodes_of_one_machine_until_one_is_evicted() {
    let admit = |registry: &mut Registry, node: u8, machine: u8| {
        let applicant = Applicant {
            machine: Id([machine; 32]),
            ..Applicant::new(Id([node; 32]), "n", NOW)
        };
        match registry.admit_node(NOW, Id([1; 16]), applicant, LIFETIME_S) {
            Err(AdmissionError::TokenSpent(1)) => false,
            outcome => outcome.map(|()| true).expect("no other refusal"),
        }
    };
    let mut registry = registry_with_token(1);
    assert!(admit(&mut registry, 1, 200) && admit(&mut registry, 2, 200));
    assert!(!admit(&mut registry, 3, 201));

    let mut after_eviction = registry.clone();
    after_eviction.evict(Id([2; 32]), "faulty").expect("known");
    assert!(!admit(&mut after_eviction, 3, 200));
    assert!(admit(&mut after_eviction, 1, 200), "a lost response");

    let admitted = (3..100).filter(|&node| admit(&mut registry, node, 200));
    assert_eq!(admitted.count(), 62);
}

/// Returns the id of the machine with this number.
fn machine(number: u64) -> Id<32> {
    Id(std::array::from_fn(|i| (number + 1).to_be_bytes()[i % 8]))
}

fn admit_machine(registry: &mut Registry, now: u64, number: u64) -> Result<(), AdmissionError> {
    registry.admit_node(
        now,
        Id([1; 16]),
        Applicant::new(machine(number), "n", now),
        LIFETIME_S,
    )
}

/// Returns a registry whose token `[1; 16]` is valid for ten years.
fn registry_with_lasting_token(uses: u32) -> Registry {
    let mut registry = Registry::default();
    registry
        .add_token(NOW, Id([1; 16]), [9; 32], 3650 * 86_400, uses)
        .expect("the token is added");
    registry
}

/// Changes the stored form of a registry, as another coordinator would.
fn edited(registry: &Registry, edit: impl FnOnce(&mut serde_json::Value)) -> Registry {
    let mut stored = serde_json::from_slice(&registry.to_bytes().expect("writes")).expect("JSON");
    edit(&mut stored);
    Registry::from_bytes(stored.to_string().as_bytes()).expect("reads")
}

#[test]
fn an_unlimited_token_admits_machines_for_years_in_constant_space() {
    let mut registry = registry_with_lasting_token(UNLIMITED_USES);
    let time_of = |number: u64| NOW + number * 7200;
    let mut sizes = Vec::new();
    for number in 0..12_000 {
        admit_machine(&mut registry, time_of(number), number).expect("the machine is admitted");
        if number % 4000 == 3999 {
            sizes.push(registry.to_bytes().expect("writes").len());
        }
    }
    assert_eq!(sizes, [sizes[0]; 3]);
    let now = time_of(12_000);
    registry
        .evict(machine(11_999), "stolen")
        .expect("it is a member");
    assert!(matches!(
        admit_machine(&mut registry, now, 11_999),
        Err(AdmissionError::Evicted { .. })
    ));
    registry.revoke_token(Id([1; 16])).expect("it exists");
    assert!(matches!(
        admit_machine(&mut registry, now, 12_000),
        Err(AdmissionError::TokenRevoked)
    ));
}

/// Coordinators of 0.2.0 refuse unknown fields, and record every machine that they admit.
#[test]
fn an_unlimited_token_is_stored_in_the_released_format() {
    let mut registry = edited(&registry_with_lasting_token(UNLIMITED_USES), |stored| {
        let expected = serde_json::json!({
            "version": 1, "members": [], "admins": [], "clients": [],
            "tokens": [{
                "id": Id([1; 16]), "public_key": Id([9; 32]), "created_unix_s": NOW,
                "expires_unix_s": 2_115_360_000, "uses": 4_294_967_295_u32, "used_by": [],
                "revoked": false,
            }],
        });
        assert_eq!(*stored, expected);
        stored["tokens"][0]["used_by"] = serde_json::json!([machine(0)]);
    });
    let token = |registry: &Registry| registry.tokens_after(Id([0; 16])).next().cloned();
    let recorded = token(&registry).expect("the token exists");
    assert_eq!(recorded.uses_left(), UNLIMITED_USES);
    admit_machine(&mut registry, NOW, 1).expect("the machine is admitted");
    assert!(token(&registry).is_some_and(|token| token.used_by.is_empty()));
}

#[test]
fn a_full_registry_drops_departed_machines_but_no_eviction() {
    let member = |number: u64| Member {
        id: machine(number),
        name: "n".to_owned(),
        token: Id([1; 16]),
        joined_unix_s: NOW,
        // The first machine has renewed its certificate.
        expires_unix_s: NOW + if number == 0 { 2 } else { 1 } * LIFETIME_S,
        evicted: (number == 1).then(|| "stolen".to_owned()),
    };
    let mut registry = edited(&registry_with_lasting_token(UNLIMITED_USES), |stored| {
        stored["members"] = serde_json::json!((0..10_000).map(member).collect::<Vec<_>>());
    });
    assert!(matches!(
        admit_machine(&mut registry, NOW + LIFETIME_S - 1, 10_000),
        Err(AdmissionError::Full { .. })
    ));
    admit_machine(&mut registry, NOW + LIFETIME_S, 10_000).expect("there is space");
    let members: Vec<_> = registry.members_after(Id([0; 32])).map(|m| m.id).collect();
    assert_eq!(members, [0, 1, 10_000].map(machine));
}

#[test]
fn a_lasting_token_is_dropped_once_it_is_spent_or_revoked() {
    let mut spent = registry_with_lasting_token(1);
    admit_machine(&mut spent, NOW, 0).expect("the machine is admitted");
    let mut revoked = registry_with_lasting_token(UNLIMITED_USES);
    revoked.revoke_token(Id([1; 16])).expect("it exists");
    let open = registry_with_lasting_token(1);
    for (mut registry, is_retained) in [(spent, false), (revoked, false), (open, true)] {
        for day in [0, 40] {
            registry
                .add_client(NOW + day * 86_400, Id([4; 32]), "any change", 60)
                .expect("the client is added");
        }
        assert_eq!(registry.token_key(Id([1; 16])).is_ok(), is_retained);
    }
}

#[test]
fn an_eviction_is_retained_while_its_token_would_admit_the_same_key() {
    let mut registry = registry_with_lasting_token(UNLIMITED_USES);
    admit_machine(&mut registry, NOW, 0).expect("the machine is admitted");
    registry.evict(machine(0), "stolen").expect("it exists");
    let later = NOW + 20 * LIFETIME_S;
    // Another member's certificate shows that the clock is right.
    admit_machine(&mut registry, later, 1).expect("the machine is admitted");
    let again = admit_machine(&mut registry, later, 0);
    assert!(matches!(again, Err(AdmissionError::Evicted { .. })));
}

#[test]
fn clock_skew_is_accepted_up_to_the_limit() {
    for (peer_clock, accepted) in [
        (NOW - MAX_SKEW_S, true),
        (NOW + MAX_SKEW_S, true),
        (NOW - MAX_SKEW_S - 1, false),
        (u64::MAX, false),
        (0, false),
    ] {
        let outcome = registry_with_token(1).admit_node(
            NOW,
            Id([1; 16]),
            Applicant::new(Id([1; 32]), "n", peer_clock),
            LIFETIME_S,
        );
        assert_eq!(outcome.is_ok(), accepted, "{peer_clock}");
    }
}

#[test]
fn an_eviction_is_retained_while_the_certificate_could_be_valid() {
    let mut registry = registry_with_token(3);
    let node = Id([1; 32]);
    assert!(matches!(
        registry.member(node),
        Err(AdmissionError::NotMember(_))
    ));
    admit(&mut registry, NOW, 1).expect("the node is admitted");
    registry
        .renew(NOW + 43_200, node, LIFETIME_S)
        .expect("renewed");
    assert_eq!(
        registry.member(node).expect("member").expires_unix_s,
        NOW + 43_200 + LIFETIME_S
    );
    registry.evict(node, "stolen").expect("the node exists");
    assert!(matches!(
        registry.renew(NOW, node, LIFETIME_S),
        Err(AdmissionError::Evicted { .. })
    ));
    assert!(matches!(
        admit(&mut registry, NOW, 1),
        Err(AdmissionError::Evicted { .. })
    ));
    // Much later, the certificate has long expired. But while no member has a later expiry, the
    // clock may be wrong, so the eviction is retained.
    let later = NOW + 30 * LIFETIME_S;
    registry
        .add_token(later, Id([2; 16]), [9; 32], 60, 1)
        .expect("the token is added");
    assert_eq!(
        registry.tokens_after(Id([0; 16])).count(),
        1,
        "the old token is pruned"
    );
    assert!(matches!(
        registry.member(node),
        Err(AdmissionError::Evicted { .. })
    ));
    registry
        .admit_node(
            later,
            Id([2; 16]),
            Applicant::new(Id([2; 32]), "n", later),
            LIFETIME_S,
        )
        .expect("the node is admitted");
    registry
        .add_token(later, Id([3; 16]), [9; 32], 60, 1)
        .expect("the token is added");
    assert!(matches!(
        registry.member(node),
        Err(AdmissionError::NotMember(_))
    ));
}

#[test]
fn the_registry_is_bounded_and_round_trips() {
    let mut registry = registry_with_token(1);
    admit(&mut registry, NOW, 7).expect("the node is admitted");
    registry.add_admin(Id([3; 32]));
    let additions = (0..).map(|n: u32| {
        registry
            .add_token(NOW, Id((u128::from(n) + 2).to_be_bytes()), [0; 32], 60, 1)
            .map(|_| ())
    });
    let added = additions.take(5000).take_while(Result::is_ok).count();
    assert!((1000..=1024).contains(&added), "{added}");
    assert!(matches!(
        registry.add_token(NOW, Id([1; 16]), [0; 32], u64::MAX, 1),
        Err(AdmissionError::TooLong(_))
    ));
    let bytes = registry.to_bytes().expect("writes");
    assert_eq!(Registry::from_bytes(&bytes).expect("reads"), registry);
    assert!(registry.is_admin(Id([3; 32])) && !registry.is_admin(Id([7; 32])));
    for length in (0..bytes.len()).step_by(997) {
        assert!(Registry::from_bytes(&bytes[..length]).is_err());
    }
}

#[test]
fn clients_are_authorised_until_revoked_and_pruned_after_expiry() {
    let mut registry = registry_with_token(1);
    let [alice, admin, node] = [Id([4; 32]), Id([3; 32]), Id([1; 32])];
    registry.add_admin(admin);
    admit(&mut registry, NOW, 1).expect("the node is admitted");
    registry
        .add_client(NOW, alice, "alice", 3600)
        .expect("the client is added");
    registry
        .authorise_client(alice)
        .expect("a client may submit jobs");
    registry
        .authorise_client(admin)
        .expect("an administrator may submit jobs");
    assert!(
        matches!(
            registry.authorise_client(node),
            Err(AdmissionError::NotClient)
        ),
        "a node may not submit jobs"
    );
    assert!(registry.member(alice).is_err(), "a client is not a member");
    let bytes = registry.to_bytes().expect("writes");
    assert_eq!(Registry::from_bytes(&bytes).expect("reads"), registry);
    registry.revoke_client(alice).expect("the client exists");
    assert!(matches!(
        registry.authorise_client(alice),
        Err(AdmissionError::ClientRevoked(_))
    ));
    registry
        .add_client(NOW, alice, "alice", 3600)
        .expect("adding a known client succeeds");
    assert!(
        registry.authorise_client(alice).is_err(),
        "a revoked key stays revoked"
    );
    assert!(matches!(
        registry.revoke_client(node),
        Err(AdmissionError::NoSuch(_))
    ));
    // Add enough clients to fill the registry, so that the last one needs Alice's slot.
    for n in 0..1024_u32 {
        let id = Id(std::array::from_fn(|i| n.to_be_bytes()[i % 4]));
        registry
            .add_client(NOW + 30 * LIFETIME_S, id, "more", 3600)
            .expect("the client is added");
    }
    assert!(
        !registry
            .clients_after(Id([3; 32]))
            .any(|client| client.id == alice),
        "the expired client is pruned"
    );
}

#[test]
fn a_registry_without_a_clients_field_is_read() {
    let registry = registry_with_token(1);
    let text = String::from_utf8(registry.to_bytes().expect("writes")).expect("text");
    let old_format_text = text.replace(",\"clients\":[]", "");
    assert!(
        old_format_text != text
            && Registry::from_bytes(old_format_text.as_bytes()).expect("reads") == registry
    );
}

/// A storage shared by several leaders, with a term that the test sets.
#[derive(Debug, Default)]
struct SharedLog {
    log: MemoryStorage,
    term: AtomicU64,
}

impl Storage for SharedLog {
    fn read(&self, document: Document) -> Result<Option<Zeroizing<Vec<u8>>>, StorageError> {
        self.log.read(document)
    }

    fn write(&self, document: Document, bytes: &[u8]) -> Result<(), StorageError> {
        self.log.write(document, bytes)
    }

    fn term(&self) -> u64 {
        self.term.load(Ordering::Relaxed)
    }
}

/// A leader must build on the state that earlier leaders wrote, not on the state that it loaded at
/// start.
#[test]
fn changes_by_another_leader_are_not_overwritten() {
    let log = Arc::new(SharedLog::default());
    let first = Admissions::open(log.clone()).expect("a new cluster");
    let second = Admissions::open(log.clone()).expect("the same cluster");
    let request = |key| TokenRequest {
        public_key: [key; 32],
        ttl_s: 60,
        uses: 1,
    };
    for (term, leader) in [(1, &first), (2, &second), (3, &first)] {
        log.term.store(term, Ordering::Relaxed);
        leader.add_token(request(term as u8)).expect("added");
        assert_eq!(
            leader.tokens_after(Id([0; 16]), 9).len() as u64,
            term,
            "the tokens of earlier terms are retained"
        );
    }
}
