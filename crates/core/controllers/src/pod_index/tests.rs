use coracle_base::Rng;

use super::*;
use crate::testing::{World, key_of};

const EDITS: [&str; 11] = [
    "owner=rs/a",
    "owner=rs/b",
    "metadata.ownerReferences=[]",
    "label=tier:x",
    "label=tier:y",
    "ready=true",
    "ready=true owner=rs/a",
    "ready=false",
    r#"status.conditions=[{"type":"Ready","status":"True"}]"#,
    "phase=Failed",
    "going=true",
];

#[track_caller]
fn assert_equals_a_recount(index: &PodIndex, world: &World) {
    let view = world.view();
    let now = world.now.wall;
    assert_eq!(
        format!("{:?}", index.namespaces),
        format!("{:?}", PodIndex::of(&view).namespaces)
    );
    let all = index.selected("default", &LabelSelector::everything());
    assert!(
        all.iter()
            .map(|entry| &entry.object)
            .eq(view.list(&PODS, None))
    );
    for (_, cohort) in index.controlled_by(view.object(&key_of("rs/a")).unwrap()) {
        let active: Vec<&PodEntry> = cohort.pods().filter(|entry| entry.is_active()).collect();
        assert_eq!(cohort.active, active.len());
        for min_ready in [Duration::ZERO, Duration::from_secs(9)] {
            let times = active
                .iter()
                .filter_map(|entry| entry.pod.available_at(min_ready));
            let (past, future): (Vec<_>, Vec<_>) = times.partition(|at| *at <= now);
            let next = future.into_iter().min().map(|at| at.saturating_since(now));
            assert_eq!(cohort.available(min_ready, now), (past.len(), next));
        }
    }
}

#[test]
fn the_index_equals_a_recount_after_any_changes_even_during_a_rebuild() {
    let mut world = World::new("rs/a\nrs/b");
    let mut rng = Rng::seeded(1);
    let mut index = PodIndex::default();
    for round in 0..300 {
        for _ in 0..3 {
            let edit = EDITS[rng.below(EDITS.len() as u64) as usize];
            world.apply_line(&format!("pod/p{} {edit}", rng.below(12)));
        }
        world.now = world.now.after(Duration::from_secs(1));
        if round % 50 == 0 {
            index = PodIndex::default();
        }
        index.follow(&world.view());
        index.load(&world.view(), 2);
        if round % 50 >= 10 {
            assert_equals_a_recount(&index, &world);
        }
    }
}

#[test]
fn the_index_is_rebuilt_after_the_window_expired() {
    let mut world = World::new("rs/a\npod/old owner=rs/a");
    let mut index = PodIndex::of(&world.view());
    world.remove("pod/old");
    world.now = world.now.after(Duration::from_hours(1));
    world.apply_line("pod/new owner=rs/a");
    index.follow(&world.view());
    assert!(!index.is_complete());
    index.load(&world.view(), 10);
    assert_equals_a_recount(&index, &world);
}
