//! The steps of `../steps.rs` on WASI 0.3.

use wasip3::clocks::system_clock::Instant;
use wasip3::filesystem::preopens::get_directories;
use wasip3::filesystem::types::{
    Descriptor, DescriptorFlags, ErrorCode, NewTimestamp, OpenFlags, PathFlags,
};

pub async fn run(steps: &[&str]) {
    let mut held = Vec::new();
    for step in steps {
        let said = match one(&step.split(':').collect::<Vec<_>>(), &mut held).await {
            Ok(text) => text,
            Err(ErrorCode::InsufficientSpace) => "full".into(),
            Err(ErrorCode::CrossDevice) => "cross-device".into(),
            Err(_) => "fails".into(),
        };
        wasi3::say(said + "\n").await;
    }
}

fn bytes(kibibytes: &str) -> u64 {
    kibibytes.parse::<u64>().unwrap() << 10
}

/// Writes `count` bytes at an offset, or at the end of the file.
async fn write(file: Descriptor, offset: Option<u64>, count: u64) -> Result<(), ErrorCode> {
    let (mut to, from) = wasip3::wit_stream::new();
    let written = match offset {
        Some(offset) => file.write_via_stream(from, offset),
        None => file.append_via_stream(from),
    };
    to.write_all(vec![1; count as usize]).await;
    drop(to);
    written.await
}

/// Returns the length and a hash of some bytes.
fn digest(bytes: &[u8]) -> String {
    let mix = |hash: u32, byte: &u8| hash.wrapping_mul(31).wrapping_add((*byte).into());
    format!("{} {}", bytes.len(), bytes.iter().fold(0, mix))
}

/// Reads from an offset to the end of the file.
async fn read(file: &Descriptor, offset: u64) -> Result<Vec<u8>, ErrorCode> {
    let (bytes, result) = file.read_via_stream(offset);
    let bytes = bytes.collect().await;
    result.await.map(|()| bytes)
}

fn time(seconds: &str) -> NewTimestamp {
    NewTimestamp::Timestamp(Instant {
        seconds: seconds.parse().unwrap(),
        nanoseconds: 0,
    })
}

/// Splits a path into its innermost preopened directory and the rest.
fn at(path: &str) -> (Descriptor, String) {
    let rest = |(dir, name): (Descriptor, String)| {
        let rest = path.strip_prefix(name.trim_end_matches('/'))?;
        (rest.is_empty() || rest.starts_with('/')).then(|| (dir, format!(".{rest}")))
    };
    get_directories()
        .into_iter()
        .filter_map(rest)
        .min_by_key(|(_, rest)| rest.len())
        .unwrap()
}

async fn one(words: &[&str], held: &mut Vec<Descriptor>) -> Result<String, ErrorCode> {
    let (dir, path) = at(words[words.len() - 1]);
    let open = |how, mode| dir.open_at(PathFlags::SYMLINK_FOLLOW, path.clone(), how, mode);
    match *words {
        ["read", _] => {
            let (bytes, _) = open(OpenFlags::empty(), DescriptorFlags::READ)
                .await?
                .read_via_stream(0);
            return Ok(String::from_utf8(bytes.collect().await).unwrap());
        }
        ["size", _] => {
            return Ok(dir
                .stat_at(PathFlags::SYMLINK_FOLLOW, path)
                .await?
                .size
                .to_string());
        }
        ["digest", _] => {
            let file = open(OpenFlags::empty(), DescriptorFlags::READ).await?;
            return Ok(digest(&read(&file, 0).await?));
        }
        ["digest-held", _] => {
            return Ok(match held.last() {
                Some(file) => digest(&read(file, 0).await?),
                None => digest(&[]),
            });
        }
        ["peek", offset, _] => {
            let file = open(OpenFlags::empty(), DescriptorFlags::READ).await?;
            let rest = read(&file, bytes(offset)).await?;
            return Ok(digest(&rest[..rest.len().min(1)]));
        }
        ["modified", _] => {
            let found = dir.stat_at(PathFlags::SYMLINK_FOLLOW, path).await?;
            let modified = found.data_modification_timestamp.unwrap();
            return Ok(modified.seconds.to_string());
        }
        ["date", seconds, _] => {
            let file = open(OpenFlags::empty(), DescriptorFlags::WRITE).await?;
            let accessed = NewTimestamp::NoChange;
            file.set_times(accessed, time(seconds)).await?;
        }
        ["date-at", seconds, _] => {
            let flags = PathFlags::SYMLINK_FOLLOW;
            dir.set_times_at(flags, path, time(seconds), time(seconds))
                .await?;
        }
        ["readlink", _] => return dir.readlink_at(path).await,
        ["list", _] => {
            let (entries, result) = open(OpenFlags::DIRECTORY, DescriptorFlags::READ)
                .await?
                .read_directory();
            let mut names: Vec<_> = entries
                .collect()
                .await
                .into_iter()
                .map(|entry| entry.name)
                .collect();
            names.sort();
            return result.await.map(|()| names.join(" "));
        }
        ["append", _] => {
            let file = open(OpenFlags::CREATE, DescriptorFlags::WRITE).await?;
            let (mut to, from) = wasip3::wit_stream::new();
            let written = file.append_via_stream(from);
            to.write_all(b"+".to_vec()).await;
            drop(to);
            written.await?;
            file.sync().await?;
        }
        ["write", size, _] => {
            let file = open(
                OpenFlags::CREATE | OpenFlags::TRUNCATE,
                DescriptorFlags::WRITE,
            )
            .await?;
            write(file, Some(0), bytes(size)).await?;
        }
        ["extend", size, _] => {
            write(
                open(OpenFlags::empty(), DescriptorFlags::WRITE).await?,
                None,
                bytes(size),
            )
            .await?
        }
        ["pwrite", offset, _] => {
            write(
                open(OpenFlags::empty(), DescriptorFlags::WRITE).await?,
                Some(bytes(offset)),
                1,
            )
            .await?;
        }
        ["resize", size, _] => {
            open(OpenFlags::empty(), DescriptorFlags::WRITE)
                .await?
                .set_size(bytes(size))
                .await?
        }
        ["touch", count, _] => {
            for number in 0..count.parse::<u32>().unwrap() {
                let how = OpenFlags::CREATE | OpenFlags::EXCLUSIVE;
                dir.open_at(
                    PathFlags::empty(),
                    format!("{path}{number}"),
                    how,
                    DescriptorFlags::WRITE,
                )
                .await?;
            }
        }
        ["sync", _] => {
            let file = open(OpenFlags::empty(), DescriptorFlags::READ).await?;
            file.sync().await?;
        }
        ["sync-data", _] => {
            let file = open(OpenFlags::empty(), DescriptorFlags::READ).await?;
            file.sync_data().await?;
        }
        ["sleep", seconds, _] => {
            let nanos = seconds.parse::<u64>().unwrap() * 1_000_000_000;
            wasip3::clocks::monotonic_clock::wait_for(nanos).await;
        }
        ["hold", _] => held.push(open(OpenFlags::empty(), DescriptorFlags::READ).await?),
        ["close", _] => held.clear(),
        ["mkdir", _] => dir.create_directory_at(path).await?,
        ["rmdir", _] => dir.remove_directory_at(path).await?,
        ["remove", _] => dir.unlink_file_at(path).await?,
        ["rename", from, _] => at(from).0.rename_at(at(from).1, &dir, path).await?,
        ["link", from, _] => {
            at(from)
                .0
                .link_at(PathFlags::empty(), at(from).1, &dir, path)
                .await?
        }
        ["symlink", target, _] => dir.symlink_at(target.into(), path).await?,
        // Keep only the streams, and drop the file handles.
        ["hoard", _] => loop {
            std::mem::forget(
                open(OpenFlags::empty(), DescriptorFlags::READ)
                    .await?
                    .read_via_stream(0),
            );
            std::mem::forget(dir.read_directory());
        },
        _ => panic!("no such step: {words:?}"),
    }
    Ok("ok".into())
}
