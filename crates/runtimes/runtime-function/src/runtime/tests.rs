use std::net::Ipv4Addr;

use coracle_runtime::{LogStream, Resolving, TestHost};
use coracle_volume::FileSystem;
use tokio::sync::RwLock;

use super::*;

#[derive(Debug)]
struct Host(mpsc::UnboundedSender<RuntimeEvent>);

impl TestHost for Host {
    fn event(&self, event: RuntimeEvent) {
        // The test may have ended.
        let _ = self.0.send(event);
    }

    fn log(&self, _: &ContainerId, _: LogStream, _: &[u8]) {}

    fn connect(&self, _: &Uid, _: Destination) -> Connecting {
        unreachable!("no container runs")
    }

    fn resolve(&self, _: &Uid, _: &str) -> Resolving {
        unreachable!("no container runs")
    }
}

/// Volumes on a disk that hangs while the lock is held.
#[derive(Debug, Default)]
struct HangingVolumes(RwLock<()>);

type Opened = Result<Arc<dyn FileSystem>, coracle_volume::OpenError>;

impl Volumes for HangingVolumes {
    fn mount(&self, volume: &str, _: u64) -> Opened {
        self.point_in_time(volume)
    }

    fn point_in_time(&self, _: &str) -> Opened {
        drop(self.0.blocking_read());
        Err(coracle_volume::OpenError::NoCopy)
    }
}

fn create_sandbox(namespace: &str, pod: &str) -> RuntimeCommand {
    RuntimeCommand::CreateSandbox(Sandbox {
        namespace: namespace.into(),
        ..Sandbox::new(
            RuntimeKind::Function,
            pod.into(),
            Ipv4Addr::LOCALHOST.into(),
        )
    })
}

#[tokio::test]
async fn a_namespace_whose_file_calls_hang_does_not_hold_up_another() {
    let volumes = Arc::new(HangingVolumes::default());
    let _hanging = volumes.0.write().await;
    let options = FunctionOptions {
        functions: BTreeMap::new(),
        pods_dir: None,
        measures_cpu: false,
        uses_tmpfs: false,
        other: None,
        volumes: Some(Arc::<HangingVolumes>::clone(&volumes)),
    };
    let (sender, mut events) = mpsc::unbounded_channel();
    let runtime = FunctionRuntime::new(options, Arc::new(Host(sender))).unwrap();
    let mut next_event = async || {
        let event = tokio::time::timeout(Duration::from_secs(30), events.recv()).await;
        event.expect("the runtime replies").unwrap()
    };

    runtime.command(create_sandbox("lab", "hangs"));
    next_event().await;
    // These are more than tokio has blocking threads.
    for number in 0..600 {
        runtime.command(RuntimeCommand::WriteVolume {
            pod: "hangs".into(),
            volume: format!("data-{number}"),
            source: VolumeSource::Replicated {
                volume: "data".into(),
                epoch: 1,
                fs_group: None,
            },
        });
    }
    // The reply to this shows that the mounts have begun.
    runtime.command(RuntimeCommand::MeasureStorage("hangs".into()));
    next_event().await;

    runtime.command(create_sandbox("lab", "waits"));
    runtime.command(create_sandbox("shop", "web"));
    let RuntimeEvent::SandboxCreated { pod, result } = next_event().await else {
        panic!("only a sandbox can be ready");
    };
    assert_eq!(pod.as_str(), "web");
    result.unwrap();
}
