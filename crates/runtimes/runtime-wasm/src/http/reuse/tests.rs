use super::*;

const LIMIT: Duration = Duration::from_mins(5);

fn offer(dispatcher: &Arc<Dispatcher>) -> Ticket {
    dispatcher.offer(Request::new(RequestBody::default()), oneshot::channel().0)
}

fn pooled() -> Arc<Worker> {
    Arc::new(Worker::new(InstanceReuse::Pooled))
}

/// Returns whether a free worker takes a request.
fn takes(dispatcher: &Dispatcher, worker: &Arc<Worker>) -> bool {
    dispatcher.next(worker, true).is_some()
}

fn is_stranded(ticket: &Ticket) -> bool {
    matches!(*ticket.location.at.lock(), At::Stranded)
}

/// Returns a dispatcher in which this worker waits for requests.
fn with_free(worker: &Arc<Worker>) -> Arc<Dispatcher> {
    let dispatcher = Arc::<Dispatcher>::default();
    assert!(!takes(&dispatcher, worker));
    dispatcher
}

#[test]
fn a_request_goes_to_a_free_instance_or_is_stranded() {
    let dispatcher = Arc::default();
    let worker = pooled();
    let first = offer(&dispatcher);
    assert!(is_stranded(&first));
    assert!(takes(&dispatcher, &worker) && !takes(&dispatcher, &worker));
    // The worker is now waiting for more requests.
    let second = offer(&dispatcher);
    assert!(!is_stranded(&second));
    // If the worker turns out to be busy, the request needs another.
    assert!(dispatcher.next(&worker, false).is_none());
    assert!(is_stranded(&second));
    assert!(dispatcher.assign(&second.location, &pooled()).is_some());
    assert!(!dispatcher.retract(&second.location));
}

#[test]
fn a_busy_instance_strands_one_request_at_a_time() {
    let worker = pooled();
    let dispatcher = with_free(&worker);
    let [first, second, third, fourth] = [(); 4].map(|()| offer(&dispatcher));
    dispatcher.next(&worker, false);
    let other = pooled();
    assert!(is_stranded(&first) && dispatcher.assign(&first.location, &other).is_some());
    dispatcher.next(&worker, false);
    assert!(!is_stranded(&second));

    // The new instance exits before it takes another request.
    dispatcher.lose(&other);
    assert!(is_stranded(&second) && !is_stranded(&third));
    drop(second);
    assert!(is_stranded(&third) && !is_stranded(&fourth));
    dispatcher.strand_all();
    assert!(is_stranded(&fourth));
}

#[test]
fn an_instance_limits_its_concurrent_and_total_requests() {
    let dispatcher = Arc::default();
    let worker = pooled();
    let mut tickets = Vec::new();
    for number in 1..=REQUESTS_MAX + 1 {
        if tickets.len() == CONCURRENT_REQUESTS_MAX {
            let _waits = offer(&dispatcher);
            assert!(!takes(&dispatcher, &worker));
            let mut first: Ticket = tickets.remove(0);
            first.finished = true;
        }
        tickets.push(offer(&dispatcher));
        assert_eq!(
            takes(&dispatcher, &worker),
            number <= REQUESTS_MAX,
            "{number}"
        );
    }
    for ticket in &mut tickets {
        ticket.finished = true;
    }
    assert!(!worker.close_if_idle());
    drop(tickets);
    assert!(worker.close_if_idle());
}

#[tokio::test(start_paused = true)]
async fn an_instance_whose_client_disconnects_exits_after_its_last_request() {
    let dispatcher = Arc::default();
    let worker = pooled();
    let gone = offer(&dispatcher);
    let mut other = offer(&dispatcher);
    assert!(takes(&dispatcher, &worker) && takes(&dispatcher, &worker));
    drop(gone);
    assert!(worker.is_closed() && !worker.close_if_idle());
    other.finished = true;
    drop(other);
    assert!(worker.abandoned(LIMIT, || false).await.is_none());
}

/// Returns how long an instance runs after two clients have left, of which `answered` had a response.
async fn lingers(answered: usize, is_needed: impl Fn() -> bool) -> Duration {
    let dispatcher = Arc::default();
    let worker = pooled();
    let tickets = [(); 2].map(|()| offer(&dispatcher));
    assert!(takes(&dispatcher, &worker) && takes(&dispatcher, &worker));
    worker.has_responded.store(true, Ordering::Release);
    worker.load.lock().answered = answered;
    drop(tickets);
    let left = Instant::now();
    assert!(worker.abandoned(LIMIT, is_needed).await.is_some());
    left.elapsed()
}

#[tokio::test(start_paused = true)]
async fn background_tasks_get_less_time_beside_an_abandoned_handler_or_a_queue() {
    assert_eq!(lingers(2, || false).await, LIMIT);
    assert_eq!(lingers(1, || false).await, CLEANUP_MAX);
    assert_eq!(lingers(2, || true).await, CLEANUP_MAX);
}

fn quick_worker() -> Arc<Worker> {
    let worker = pooled();
    worker.is_quick.store(true, Ordering::Release);
    worker
}

fn poll_once(guest: Pin<&mut impl Future>) {
    let mut context = Context::from_waker(Waker::noop());
    assert!(guest.poll(&mut context).is_pending());
}

#[test]
fn a_quick_instance_keeps_the_queue_only_until_its_slice_ends() {
    let worker = quick_worker();
    let dispatcher = with_free(&worker);
    let [_first, second] = [(); 2].map(|()| offer(&dispatcher));
    assert!(takes(&dispatcher, &worker));
    assert_eq!(dispatcher.0.lock().free.len(), 1);

    let spins = poll_fn(|cx| {
        cx.waker().wake_by_ref();
        Poll::<()>::Pending
    });
    poll_once(pin!(Tracked::new(spins, worker, dispatcher)));
    assert!(is_stranded(&second));
}

#[test]
fn a_quick_instance_shares_a_queue_that_it_has_no_room_for() {
    let dispatcher = Arc::default();
    let _tickets = [(); CONCURRENT_REQUESTS_MAX + 1].map(|()| offer(&dispatcher));
    assert!(takes(&dispatcher, &quick_worker()));
    assert!(dispatcher.0.lock().free.is_empty());
}

#[test]
fn a_queued_request_is_dropped_if_its_client_disconnects() {
    let dispatcher = Arc::default();
    drop(offer(&dispatcher));
    assert!(dispatcher.0.lock().requests.is_empty());
}

#[test]
fn a_request_is_stranded_if_the_free_instance_stays_busy() {
    let worker = pooled();
    let dispatcher = with_free(&worker);
    let ticket = offer(&dispatcher);
    let guest = poll_fn(|cx| {
        assert!(slices::is_over());
        cx.waker().wake_by_ref();
        Poll::<()>::Pending
    });
    let mut guest = pin!(Tracked::new(guest, worker, dispatcher));
    for expected in [false, false, false, false, true] {
        poll_once(guest.as_mut());
        assert_eq!(is_stranded(&ticket), expected);
    }
}
