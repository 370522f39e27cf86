use super::*;

#[test]
fn all_files_of_the_page_are_served_and_stay_under_300_kb() {
    let directory = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/dashboard")).unwrap();
    assert_eq!(directory.count(), files::FILES.len());
    assert!(
        files::FILES
            .iter()
            .map(|(_, text)| text.len())
            .sum::<usize>()
            < 300_000
    );
}
