use coracle_api::{ObjectKey, Revision};

use super::*;

fn applied(revision: u64) -> Applied {
    Applied {
        revision: Revision(revision),
        objects: Vec::new(),
    }
}

fn refused() -> Outcome {
    Err(Refused::Gone(ObjectKey::new(
        coracle_api::resources::PODS,
        "default",
        "a",
    )))
}

/// Three transactions that went to the leader of term 2.
fn forwards() -> Forwards {
    let mut forwards = Forwards::new(9);
    let transactions = (10..13)
        .map(|id| (ProposalId(id), Transaction::default()))
        .collect();
    let numbers: Vec<u64> = forwards
        .send(Instant::ZERO, 2, transactions)
        .into_iter()
        .map(|(number, _)| number)
        .collect();
    assert_eq!(numbers, [0, 1, 2]);
    forwards
}

fn outcomes(forwards: &mut Forwards) -> Vec<(u64, ProposalOutcome)> {
    forwards
        .take_outcomes()
        .into_iter()
        .map(|(id, outcomes)| (id.0, outcomes))
        .collect()
}

#[test]
fn a_transaction_has_its_outcome_when_its_index_is_applied() {
    let mut forwards = forwards();
    forwards.placed(9, 2, 5, vec![(0, 1), (1, 0)]);
    forwards.applied(4, 2, &[Ok(applied(1))]);
    assert_eq!(outcomes(&mut forwards), []);
    forwards.applied(5, 2, &[Ok(applied(2)), refused()]);
    assert_eq!(
        outcomes(&mut forwards),
        [
            (10, ProposalOutcome::Applied(refused())),
            (11, ProposalOutcome::Applied(Ok(applied(2))))
        ]
    );
}

#[test]
fn an_entry_may_be_applied_before_the_leaders_receipt_arrives() {
    let mut forwards = forwards();
    forwards.applied(5, 2, &[Ok(applied(2))]);
    forwards.placed(9, 2, 5, vec![(2, 0)]);
    assert_eq!(
        outcomes(&mut forwards),
        [(12, ProposalOutcome::Applied(Ok(applied(2))))]
    );
}

#[test]
fn another_terms_entry_at_its_index_means_that_it_was_not_applied() {
    let mut forwards = forwards();
    forwards.placed(9, 2, 5, vec![(0, 0)]);
    forwards.placed(9, 2, 50, vec![(1, 0)]);
    forwards.applied(5, 3, &[]);
    let outcomes = outcomes(&mut forwards);
    assert_eq!(
        outcomes,
        [
            (10, ProposalOutcome::NotLeader),
            (11, ProposalOutcome::NotLeader),
            (12, ProposalOutcome::Unknown)
        ]
    );
}

#[test]
fn an_outcome_covered_by_a_snapshot_is_unknown() {
    let mut forwards = forwards();
    forwards.placed(9, 2, 5, vec![(0, 0)]);
    forwards.installed(7);
    forwards.placed(9, 2, 6, vec![(1, 0)]);
    assert_eq!(
        outcomes(&mut forwards),
        [
            (10, ProposalOutcome::Unknown),
            (11, ProposalOutcome::Unknown)
        ]
    );
}

#[test]
fn a_missing_receipt_or_one_for_another_boot_leaves_the_outcome_unknown() {
    let mut forwards = forwards();
    forwards.placed(8, 2, 5, vec![(0, 0)]);
    forwards.declined(8, vec![0]);
    forwards.declined(9, vec![1]);
    forwards.expire(Instant::ZERO + Duration::from_secs(11));
    let outcomes = outcomes(&mut forwards);
    assert_eq!(
        outcomes,
        [
            (11, ProposalOutcome::NotLeader),
            (10, ProposalOutcome::Unknown),
            (12, ProposalOutcome::Unknown)
        ]
    );
}

#[test]
fn a_leader_accepts_each_sequence_number_of_a_boot_once() {
    let mut accepted = Accepted::default();
    let two = MemberId(2);
    let three = MemberId(3);
    assert!(
        !accepted.is_new(4, two, 1, 0),
        "it does not lead in this term"
    );
    accepted.begin(4);
    assert!(
        accepted.is_new(4, two, 1, 0)
            && accepted.is_new(4, two, 1, 1)
            && accepted.is_new(4, three, 1, 0)
    );
    assert!(!accepted.is_new(4, two, 1, 0) && !accepted.is_new(4, two, 1, 1));
    for number in 2..=SEEN_MAX as u64 + 2 {
        assert!(accepted.is_new(4, two, 1, number));
    }
    assert!(
        !accepted.is_new(4, two, 1, 0),
        "it is no longer remembered, and older than all that is"
    );
    assert!(accepted.is_new(4, two, 2, 0), "another start");
}
