//! Replies to commands about a pod or container that the runtime does not have.

use coracle_runtime::{
    ContainerError, ContainerId, Exit, RuntimeCommand, RuntimeError, RuntimeEvent,
};

/// Builds the reply to a command about a pod that has no sandbox. Returns `None` if the command is
/// not about a pod, or creates or removes the sandbox itself.
pub fn absent(command: RuntimeCommand) -> Option<RuntimeEvent> {
    let missing = || "the pod has no sandbox".to_owned();
    Some(match command {
        RuntimeCommand::WriteVolume { pod, volume, .. } => RuntimeEvent::VolumeWritten {
            pod,
            volume,
            result: Err(RuntimeError::new(missing())),
        },
        RuntimeCommand::CreateContainer(spec) => RuntimeEvent::ContainerCreated {
            id: spec.id,
            result: Err(ContainerError::Create(missing())),
        },
        RuntimeCommand::StartContainer(id) => RuntimeEvent::ContainerStarted {
            id,
            result: Err(ContainerError::Run(missing())),
        },
        RuntimeCommand::StopContainer(id) | RuntimeCommand::KillContainer(id) => absent_exit(id),
        RuntimeCommand::ResizeContainer(id, _) => RuntimeEvent::ContainerResized {
            id,
            result: Err(RuntimeError::new(missing())),
        },
        RuntimeCommand::RemoveContainer(id) => RuntimeEvent::ContainerRemoved { id },
        RuntimeCommand::CreateSandbox(_)
        | RuntimeCommand::RemoveSandbox(_)
        | RuntimeCommand::ListExisting
        | RuntimeCommand::PullImage { .. }
        | RuntimeCommand::ListImages
        | RuntimeCommand::MeasureStorage(_)
        | RuntimeCommand::MeasureClaims { .. }
        | RuntimeCommand::RemoveImage(_)
        | RuntimeCommand::RemoveCoreDumps
        | RuntimeCommand::Probe { .. }
        | RuntimeCommand::Stats => return None,
    })
}

/// Builds the exit event for a container that the runtime does not have, using the kubelet's reason
/// for a lost container.
pub fn absent_exit(id: ContainerId) -> RuntimeEvent {
    let reason = Some("ContainerStatusUnknown".to_owned());
    let message = Some("the container is not there".to_owned());
    RuntimeEvent::ContainerExited {
        id,
        exit: Exit {
            reason,
            message,
            ..Exit::of(Exit::KILLED)
        },
    }
}
