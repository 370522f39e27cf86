use super::*;
use crate::testing::{Harness, text};

/// An hourly CronJob that was created at 10:00 UTC.
fn hourly(fields: &str) -> Harness {
    Harness::new(
        vec![Box::new(CronJobController)],
        &format!("cronjob/c spec.schedule=@hourly {fields}"),
    )
}

fn pass(h: &mut Harness, minutes: u64) {
    h.advance(Duration::from_mins(minutes));
    h.change("");
}

/// The hour of each Job's run.
fn runs(h: &Harness) -> String {
    h.show(&JOBS, |job| {
        text(&job["metadata"]["annotations"][SCHEDULED])
            .get(11..13)
            .unwrap_or("manual")
            .to_owned()
    })
}

fn end_newest(h: &mut Harness, end: &str) {
    let completion = (end == "Complete").then(|| h.world.now.wall.rfc3339());
    let status =
        json!({"conditions": [{"type": end, "status": "True"}], "completionTime": completion});
    h.change(&format!(
        "job/{} status={status}",
        h.world.names(&JOBS).pop().unwrap()
    ));
}

#[test]
fn the_concurrency_policy_decides_about_a_run_beside_a_scheduled_job() {
    for (policy, expected, active) in [
        ("Allow", "11 12 13", 3),
        ("Forbid", "11", 1),
        ("Replace", "13", 1),
    ] {
        let mut h = hourly(&format!(
            "spec.concurrencyPolicy={policy} \n job/manual owner=cronjob/c"
        ));
        pass(&mut h, 180);
        assert_eq!(runs(&h), format!("{expected} manual"));
        assert_eq!(
            h.status("cronjob/c", "active").matches("batch/v1").count(),
            active
        );
    }
}

#[test]
fn a_forbidden_run_starts_late_unless_its_deadline_has_passed() {
    for (deadline, expected) in [(600, "11 12"), (599, "11")] {
        let mut h = hourly(&format!(
            "spec.concurrencyPolicy=Forbid spec.startingDeadlineSeconds={deadline}"
        ));
        pass(&mut h, 130);
        end_newest(&mut h, "Complete");
        assert_eq!(runs(&h), expected);
    }
}

#[test]
fn a_suspended_cron_job_has_no_timer_and_makes_up_only_the_latest_run() {
    let mut h = hourly("spec.suspend=true");
    pass(&mut h, 10 * 24 * 60 + 90);
    assert_eq!((runs(&h).as_str(), h.manager.next_wakeup()), ("", None));
    h.change("cronjob/c spec.suspend=false");
    assert_eq!(runs(&h), "11");
    assert!(h.world.log.contains("TooManyMissedTimes"));
}

#[test]
fn a_schedule_that_moves_to_a_time_that_has_passed_starts_that_run_immediately() {
    let mut h = hourly("spec.schedule=@daily");
    pass(&mut h, 90);
    h.change("cronjob/c spec.schedule=@hourly");
    assert_eq!(runs(&h), "11");
}

#[test]
fn a_schedule_is_read_in_its_time_zone() {
    let mut h = hourly("spec.schedule=@daily spec.timeZone=Asia/Kolkata");
    pass(&mut h, 9 * 60);
    assert_eq!(
        h.status("cronjob/c", "lastScheduleTime"),
        "2026-11-22T18:30:00Z"
    );
    assert_eq!(runs(&h), "00");
}

#[test]
fn each_history_keeps_its_newest_jobs_and_a_deleted_job_does_not_run_again() {
    let mut h = hourly("spec.successfulJobsHistoryLimit=0 spec.failedJobsHistoryLimit=2");
    for end in ["Failed", "Failed", "Failed", "Complete"] {
        pass(&mut h, 60);
        end_newest(&mut h, end);
    }
    assert_eq!(runs(&h), "12 13");
    assert_eq!(
        h.status("cronjob/c", "active lastSuccessfulTime"),
        "null 2026-11-22T14:00:00Z"
    );
}

#[test]
fn a_run_that_the_status_does_not_show_is_found_by_its_job() {
    let mut h = hourly("spec.concurrencyPolicy=Replace");
    pass(&mut h, 60);
    h.change("cronjob/c status={}");
    assert_eq!(h.world.log.matches("create Job").count(), 1);
    assert_eq!(
        h.status("cronjob/c", "lastScheduleTime"),
        "2026-11-22T11:00:00Z"
    );
}

#[test]
fn a_run_by_a_clock_that_was_days_ahead_does_not_stop_the_schedule() {
    let mut h = hourly("");
    let right = h.world.now.wall;
    for wall in [right + Duration::from_hours(72 + 5), right] {
        h.world.now.wall = wall;
        let view = h.world.view();
        let now = h.world.now;
        h.manager.clock_jumped(&view, now);
        pass(&mut h, 1);
    }
    pass(&mut h, 120);
    assert_eq!(runs(&h), "11 12 15");
    assert!(h.world.log.contains("ClockSkew"));
}

#[test]
fn an_earlier_run_does_not_replace_one_that_a_faster_clock_started() {
    let mut h = hourly("spec.concurrencyPolicy=Replace");
    h.world.refuse = Some(("status CronJob".into(), "the leader fails"));
    pass(&mut h, 121);
    h.world.refuse = None;
    h.world.now.wall = h.world.now.wall - Duration::from_mins(8);
    let view = h.world.view();
    let now = h.world.now;
    h.manager.clock_jumped(&view, now);
    for _ in 0..20 {
        pass(&mut h, 1);
        assert_eq!(runs(&h), "12");
    }
    pass(&mut h, 60);
    assert_eq!(runs(&h), "13");
}

#[test]
fn a_running_job_that_a_user_deletes_is_reported_missing_and_a_replaced_one_is_not() {
    let mut h = hourly("spec.concurrencyPolicy=Replace");
    pass(&mut h, 120);
    assert!(!h.world.log.contains("MissingJob"), "{}", h.world.log);
    let job = h.world.names(&JOBS).pop().unwrap();
    h.world.remove(&format!("job/{job}"));
    h.change("");
    assert_eq!(
        h.world.log.matches("MissingJob").count(),
        1,
        "{}",
        h.world.log
    );
}
