use std::sync::atomic::{AtomicBool, AtomicUsize};

use coracle_runtime::Limits;

use super::*;
use crate::cpu::ticker::SPINNING_PER_CPU;
use crate::cpu::wakes::TrackingWaker;
use crate::http::exchange::RequestBody;
use crate::http::reuse::{Dispatcher, Tracked};
use crate::memory::NodeMemory;

/// Resumes after all tasks that were woken earlier. tokio's own `yield_now` would wait until
/// the runtime next checks the clock.
async fn yield_now() {
    let mut was = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut was, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

fn account(slicing: &Slicing) -> Arc<Account> {
    Arc::new(Account::new(
        &Limits::default(),
        &crate::cpu::account::PodAccount::default(),
        &Arc::new(NodeMemory::new(u64::MAX)),
        slicing,
    ))
}

#[tokio::test]
async fn a_long_host_call_leaves_the_shared_thread_after_a_slice() {
    let slicing = Slicing::Ticks(Ticker::start(1).unwrap());
    let guest = async {
        let mut threads = Vec::new();
        for _ in 0..10 {
            let began = std::time::Instant::now();
            while began.elapsed() < TICK {
                std::hint::spin_loop();
            }
            threads.push(std::thread::current().id());
            poll_fn(|cx| poll_yield(cx)).await;
        }
        threads
    };
    let threads = Sliced::new(guest, account(&slicing), slicing.clone()).await;
    let here = std::thread::current().id();
    assert!(
        threads[0] == here && threads[1..].iter().all(|thread| *thread != here),
        "{here:?}: {threads:?}"
    );
    slicing.close();
}

#[test]
fn a_service_guest_that_yields_continues_within_its_slice() {
    const STEPS: usize = 1_000;
    let slicing = Slicing::Ticks(Ticker::start(1).unwrap());
    let guest = async {
        for _ in 0..STEPS {
            yield_now().await;
        }
    };
    let guest = Tracked::new(guest, Arc::default(), Arc::default());
    let mut guest = std::pin::pin!(Sliced::new(guest, account(&slicing), slicing.clone()));
    let mut slices = 1;
    while guest
        .as_mut()
        .poll(&mut Context::from_waker(Waker::noop()))
        .is_pending()
    {
        slices += 1;
    }
    // One slice is enough, unless the machine has other things to do.
    assert!(slices < STEPS / 10, "{slices}");
    slicing.close();
}

#[test]
fn an_instance_yields_to_other_tasks_only_if_it_has_several_requests() {
    const TURNS: usize = 1_000;
    let slicing = Slicing::Ticks(Ticker::start(1).unwrap());
    let dispatcher = Arc::<Dispatcher>::default();
    let has_more = Arc::new(AtomicBool::new(false));
    let work = Arc::clone(&has_more);
    let guest = poll_fn(move |cx| {
        if work.swap(false, Ordering::Relaxed) {
            cx.waker().wake_by_ref();
        }
        Poll::<()>::Pending
    });
    let guest = Tracked::new(guest, Arc::default(), Arc::clone(&dispatcher));
    let mut guest = std::pin::pin!(Sliced::new(guest, account(&slicing), slicing.clone()));
    let mut is_woken_by_a_turn = || {
        has_more.store(true, Ordering::Relaxed);
        let task = TrackingWaker::new(Waker::noop());
        assert!(
            guest
                .as_mut()
                .poll(&mut Context::from_waker(&Waker::from(Arc::clone(&task))))
                .is_pending()
        );
        task.was_woken()
    };
    let ask = || {
        let request = http::Request::new(RequestBody::default());
        dispatcher.offer(request, tokio::sync::oneshot::channel().0)
    };
    let _one = ask();
    // An expired slice also wakes the task, and on a busy machine some slices do expire.
    assert!((0..TURNS).any(|_| !is_woken_by_a_turn()));
    let _other = ask();
    assert!((0..TURNS).all(|_| is_woken_by_a_turn()));
    slicing.close();
}

#[tokio::test]
async fn a_throttled_guest_sleeps_on_its_own_thread() {
    const SLICES: usize = 50;
    let slicing = Slicing::Ticks(Ticker::start(1).unwrap());
    let limits = Limits {
        cpu_millis: Some(200),
        ..Limits::default()
    };
    let mut account = Account::new(
        &limits,
        &crate::cpu::account::PodAccount::default(),
        &Arc::new(NodeMemory::new(u64::MAX)),
        &slicing,
    );
    // A niceness of 0 cannot be boosted, so the guest stays on its thread however busy the
    // machine is.
    *account.niceness.get_mut() = 0;
    let account = Arc::new(account);
    let guest = async {
        let mut threads = Vec::new();
        for _ in 0..SLICES {
            let began = Instant::now();
            while began.elapsed() < TICK {}
            threads.push(std::thread::current().id());
            poll_fn(|cx| poll_yield(cx)).await;
        }
        threads
    };
    let began = Instant::now();
    let threads = Sliced::new(guest, Arc::clone(&account), slicing.clone()).await;
    let took = began.elapsed();
    assert!(
        threads[2..].iter().all(|thread| *thread == threads[1]),
        "{threads:?}"
    );
    // The guest has spent its burst by its first pause.
    let used = Duration::from_nanos(account.usage().cpu_nanos);
    assert!(
        took + Duration::from_millis(100) > used * 5,
        "{used:?} in {took:?}"
    );
    slicing.close();
}

#[tokio::test]
async fn any_number_of_spinning_guests_leave_the_shared_thread_and_take_turns() {
    let slicing = Slicing::Ticks(Ticker::start(1).unwrap());
    let account = account(&slicing);
    let here = std::thread::current().id();
    // Counts the slices that ran on this thread and on others.
    let slices: Arc<[[AtomicUsize; 2]; 3 * SPINNING_PER_CPU]> = Arc::default();
    for number in 0..slices.len() {
        let slices = Arc::clone(&slices);
        // This guest sees two ticks each time it runs, and never finishes.
        let guest = poll_fn(move |cx| {
            let is_other_thread = usize::from(std::thread::current().id() != here);
            slices[number][is_other_thread]
                .fetch_add(usize::from(is_over() | is_over()), Ordering::Relaxed);
            cx.waker().wake_by_ref();
            Poll::<()>::Pending
        });
        tokio::spawn(Sliced::new(guest, Arc::clone(&account), slicing.clone()));
    }
    let count = |place: usize| {
        slices
            .iter()
            .map(move |slices| slices[place].load(Ordering::Relaxed))
    };
    while count(1).any(|slices| slices < 5) {
        yield_now().await;
    }
    assert!(count(0).all(|slices| slices == 1), "{slices:?}");
    slicing.close();
}
