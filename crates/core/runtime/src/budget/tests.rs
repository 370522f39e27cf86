use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Wake, Waker};

use super::*;

const SLOTS: Resource = Resource::counted("pull slots");

fn poll<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
    Pin::new(future).poll(&mut Context::from_waker(Waker::noop()))
}

#[track_caller]
fn served(taking: &mut Taking) -> Guard {
    match poll(taking) {
        Poll::Ready(Ok(guard)) => guard,
        other => panic!("the request was not served: {other:?}"),
    }
}

fn take_all(budget: &Budget, owner: &Owner) -> Vec<Guard> {
    std::iter::from_fn(|| budget.try_take(owner, 1).ok()).collect()
}

#[derive(Default)]
struct Wakes(AtomicUsize);

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn a_namespace_never_holds_every_slot_however_many_pods_it_has() {
    for (limit, share) in [(1, 1), (2, 1), (3, 2), (6, 4), (100, 75)] {
        let budget = Budget::new(SLOTS, limit);
        let first = take_all(&budget, &Owner::pod("greedy", "a"));
        let second = take_all(&budget, &Owner::pod("greedy", "b"));
        assert_eq!((first.len(), second.len()), (share, 0));
        assert!(limit == 1 || limit_with_share(share as u64) == limit);
        let other = budget.try_take(&Owner::pod("other", "a"), 1);
        assert_eq!(other.is_ok(), limit > 1);
    }
}

#[test]
fn an_owner_with_a_limit_leaves_room_in_its_namespace() {
    let budget = Budget::new(SLOTS.with_owner_max(2), 8);
    let first = take_all(&budget, &Owner::pod("shop", "a"));
    let second = take_all(&budget, &Owner::pod("shop", "b"));
    assert_eq!((first.len(), second.len()), (2, 2));
}

#[test]
fn namespaces_take_turns_whatever_the_length_of_their_queues() {
    let budget = Budget::new(SLOTS, 1);
    let greedy = Owner::pod("greedy", "a");
    let running = served(&mut budget.take(&greedy, 1));
    let mut flood: Vec<_> = (0..10).map(|_| budget.take(&greedy, 1)).collect();
    let other = Owner::pod("other", "a");
    let mut first = budget.take(&other, 1);
    let mut second = budget.take(&other, 1);
    drop(running);
    drop(served(&mut first));
    assert!(second.is_waiting());
    drop(served(&mut flood[0]));
    drop(served(&mut second));
}

#[test]
fn within_a_namespace_the_pod_that_holds_least_goes_first() {
    let budget = Budget::new(SLOTS, 4);
    let busy = Owner::pod("shop", "busy");
    let mut held = take_all(&budget, &busy);
    let more = budget.take(&busy, 1);
    let mut quiet = budget.take(&Owner::pod("shop", "quiet"), 1);
    held.pop();
    let _served = served(&mut quiet);
    assert!(more.is_waiting());
}

#[test]
fn cheap_requests_overtake_a_costly_one_until_they_have_cost_as_much() {
    let budget = Budget::new(SLOTS, 1);
    let enter = |name, cost| budget.take_by_cost(&Owner::pod("shop", name), 1, cost);
    let mut running = served(&mut enter("cheap", 1));
    let mut costly = enter("costly", 100);
    for _ in 0..3 {
        let mut cheap = enter("cheap", 30);
        drop(running);
        running = served(&mut cheap);
    }
    let _cheap = enter("cheap", 30);
    drop(running);
    drop(served(&mut costly));
}

#[test]
fn a_canceled_request_holds_nothing_whether_or_not_it_was_served() {
    let budget = Budget::new(SLOTS, 1);
    let owner = Owner::pod("shop", "a");
    let at_once = budget.take(&owner, 1);
    let later = budget.take(&owner, 1);
    let never = budget.take(&owner, 1);
    drop(never);
    drop(at_once);
    assert!(!later.is_waiting());
    drop(later);
    assert_eq!(budget.report(), Report::new(SLOTS, 1, []));
}

#[test]
fn a_waiting_request_is_woken_by_a_release_a_higher_limit_or_the_end_of_its_owner() {
    let events: [fn(&Budget, &mut Guard, &Owner); 3] = [
        |_, held, _| held.shrink_to(0),
        |budget, _, _| budget.set_limit(2),
        |_, _, owner| owner.end(),
    ];
    for event in events {
        let budget = Budget::new(SLOTS, 1);
        let mut held = budget.record(&Owner::pod("other", "a"), 1);
        let owner = Owner::pod("shop", "a");
        let mut taking = budget.take(&owner, 1);
        let wakes = Arc::new(Wakes::default());
        let waker = Waker::from(Arc::clone(&wakes));
        let first = Pin::new(&mut taking).poll(&mut Context::from_waker(&waker));
        assert!(first.is_pending());
        event(&budget, &mut held, &owner);
        assert_eq!(wakes.0.load(Ordering::Relaxed), 1);
        let outcome = poll(&mut taking).map(|outcome| outcome.is_ok());
        assert_eq!(outcome, Poll::Ready(!owner.has_ended()));
        assert_eq!(budget.report().waiting, 0);
    }
}

#[test]
fn work_releases_its_guards_when_its_owner_ends() {
    let budget = Budget::new(SLOTS, 4);
    let owner = Owner::pod("shop", "a");
    let mut work = pin!(owner.run(async {
        let _slot = budget.take(&owner, 1).await;
        std::future::pending::<()>().await;
    }));
    assert!(poll(&mut work).is_pending());
    assert_eq!(budget.report().used, 1);
    owner.end();
    let outcome = poll(&mut work).map_err(|ended| ended.to_string());
    assert_eq!(outcome, Poll::Ready(Err("pod shop/a is gone".to_owned())));
    assert_eq!(budget.report().used, 0);
}

#[test]
fn a_request_that_can_never_fit_fails_at_once_and_names_the_amounts() {
    let budget = Budget::new(Resource::bytes("core dumps"), 64 << 20);
    let owner = Owner::pod("shop", "a");
    let mut held = budget.try_take(&owner, 4 << 20).unwrap();
    held.try_grow(4 << 20).unwrap();
    let Poll::Ready(Err(error)) = poll(&mut budget.take(&owner, 50 << 20)) else {
        panic!("the request must fail");
    };
    assert_eq!(
        error.to_string(),
        "the node's budget of core dumps has no room for 50.0 MiB: pod shop/a may have 40.0 MiB \
         more, and 8.0 MiB of 64.0 MiB are in use"
    );
}

#[test]
fn a_report_names_the_largest_holders_and_a_queue_only_their_namespaces() {
    let budgets = Budgets::default();
    let _held = [("shop", "a", 1), ("lab", "b", 2), ("shop", "c", 3)]
        .map(|(space, pod, slots)| budgets.of(SLOTS, 6).record(&Owner::pod(space, pod), slots));
    let [report] = &budgets.report()[..] else {
        panic!("there is one budget");
    };
    assert_eq!(report.used, 6);
    assert_eq!(report.holders[0].owner.to_string(), "pod shop/c");
    assert_eq!(
        report.describe_queue(),
        "the node's pull slots (6): namespace shop holds 4, namespace lab holds 2"
    );
}

#[test]
fn the_report_adds_up_the_parts_of_the_nodes_that_still_exist() {
    let budgets = Budgets::default();
    let owner = Owner::pod("shop", "web");
    let first = take_all(&budgets.part(SLOTS, 4), &owner);
    let _second = take_all(&budgets.part(SLOTS, 8), &owner);
    let amounts = || [budgets.report()[0].used, budgets.report()[0].limit];
    assert_eq!(amounts(), [9, 12]);
    drop(first);
    assert_eq!(amounts(), [6, 8]);
}

#[test]
fn charged_work_holds_its_slot_until_it_has_run_even_if_its_owner_has_ended() {
    let budget = Budget::new(SLOTS, 1);
    let owner = Owner::pod("shop", "web");
    owner.end();
    let inside = budget.clone();
    let mut charging = pin!(budget.charged(&owner, move || inside.report().used));
    let Poll::Ready(work) = poll(&mut charging) else {
        panic!("the slot is free");
    };
    assert_eq!([work(), budget.report().used], [1, 0]);
}
