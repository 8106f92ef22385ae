//! The volume calls of the `Node` gRPC service. They connect gRPC streams to [`NamedVolume`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::{StreamExt, TryStreamExt, stream};
use mesh_rpc::envelope::open;
use mesh_rpc::proto::{RestoredVolume, VolumeInfo, VolumeList, VolumeMessage, VolumeRequest};
use mesh_runtime::error::RuntimeError;
use mesh_runtime::images::transfer::{Receiver, channel};
use mesh_runtime::volume::VolumeSpec;
use mesh_runtime::volume::transfer::{MoveId, NamedVolume, Restored};
use tonic::{Status, Streaming};

use crate::cluster::change::detach;
use crate::cluster::nodes::expect_message;
use crate::cluster::wire::Messages;
use crate::docker::DockerApi;
use crate::error::ApiError;
use crate::http::transfer::chunks;

fn volume(api: &DockerApi, request: &VolumeRequest) -> Result<NamedVolume, ApiError> {
    let name = request.volume.as_ref().map(|volume| volume.name.clone()).unwrap_or_default();
    // Report a node that is still starting as unavailable, so that the leader repeats the call.
    let runtime = api
        .backend
        .runtime()
        .map_err(|error| ApiError::Cluster { message: error.to_string(), retry: true })?;
    Ok(NamedVolume { volumes: api.backend.volumes(), runtime, name })
}

fn move_id(request: &VolumeRequest) -> Result<MoveId, ApiError> {
    let stamp = request.stamp.as_ref().map(|stamp| open("the stamp", Some(stamp))).transpose();
    Ok(MoveId { set: request.set.clone(), attempt: request.attempt, stamp: stamp.map_err(Status::from)? })
}

fn info(spec: VolumeSpec, size: u64) -> VolumeInfo {
    VolumeInfo {
        driver: spec.driver().to_owned(),
        is_external: !spec.is_plain(),
        name: spec.name,
        labels: spec.labels.into_iter().collect(),
        size,
    }
}

/// Splits a gRPC stream into the request from its first message and a byte stream of the remaining messages' data.
async fn input(mut messages: Streaming<VolumeMessage>) -> Result<(VolumeRequest, Receiver), ApiError> {
    let request = expect_message(&mut messages).await?.request.unwrap_or_default();
    let (sender, receiver) = channel();
    tokio::spawn(async move {
        while let Ok(Some(message)) = messages.message().await {
            if message.end {
                return sender.end().await;
            }
            if !sender.send(message.data.into()).await {
                return;
            }
        }
    });
    Ok((request, receiver))
}

/// Runs `work` and streams its output, which arrives on `data`, as gRPC messages. The stream finishes with an end
/// marker, or yields an error if `work` fails.
fn output(
    data: Receiver,
    work: impl Future<Output = Result<(), RuntimeError>> + Send + 'static,
) -> Messages<VolumeMessage> {
    // Ignore an error in the byte stream. It means that `work` has failed, and the error from `work` is more useful.
    let data = tokio_stream::StreamExt::map_while(chunks(data), Result::ok);
    let data = data.map(|data| Ok(VolumeMessage { data: data.into(), ..VolumeMessage::default() }));
    let failure =
        stream::once(detach(work)).filter_map(async |done| done.err().map(|error| Err(error.into())));
    let end = stream::iter([Ok(VolumeMessage { end: true, ..VolumeMessage::default() })]);
    // Poll both streams together, because `data` may never end after `work` has failed.
    stream::select(data, failure).chain(end).boxed()
}

pub async fn list(api: &DockerApi) -> Result<VolumeList, ApiError> {
    let volumes = api.backend.volumes().list().await?;
    Ok(VolumeList { volumes: volumes.into_iter().map(|volume| info(volume.spec, 0)).collect() })
}

pub async fn prepare_move(api: &DockerApi, request: &VolumeRequest) -> Result<VolumeInfo, ApiError> {
    let tasks: Vec<_> = request.tasks.iter().filter_map(|task| task.parse().ok()).collect();
    let (spec, size) =
        volume(api, request)?.prepare_source(&move_id(request)?, &tasks, request.is_final).await?;
    Ok(info(spec, size))
}

pub async fn send(
    api: &DockerApi,
    messages: Streaming<VolumeMessage>,
) -> Result<Messages<VolumeMessage>, ApiError> {
    let ((request, signatures), (sender, changes)) = (input(messages).await?, channel());
    let compared = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&compared);
    let count = move |bytes| {
        counter.fetch_add(bytes, Ordering::Relaxed);
    };
    let messages = output(changes, volume(api, &request)?.send(signatures, sender, count));
    Ok(messages
        .map_ok(move |message| VolumeMessage { compared: compared.load(Ordering::Relaxed), ..message })
        .boxed())
}

pub async fn receive(
    api: &DockerApi,
    messages: Streaming<VolumeMessage>,
) -> Result<Messages<VolumeMessage>, ApiError> {
    let ((request, changes), (sender, signatures)) = (input(messages).await?, channel());
    let (volume, id) = (volume(api, &request)?, move_id(&request)?);
    let VolumeInfo { name, labels, size, .. } = request.volume.unwrap_or_default();
    let spec = VolumeSpec { name, labels: labels.into_iter().collect(), ..VolumeSpec::default() };
    Ok(output(signatures, volume.receive(id, (spec, size), changes, sender)))
}

pub async fn finish_move(api: &DockerApi, request: &VolumeRequest) -> Result<(), ApiError> {
    volume(api, request)?.finish(move_id(request)?, request.is_current).await?;
    api.backend.refresh_volumes();
    Ok(())
}

pub async fn stamp(api: &DockerApi, request: VolumeRequest) -> Result<(), ApiError> {
    let action = open("the action", request.action.as_ref()).map_err(Status::from)?;
    let stamp = open("the stamp", request.stamp.as_ref()).map_err(Status::from)?;
    let volume = volume(api, &request)?;
    let labels = request.volume.unwrap_or_default().labels.into_iter().collect();
    let stamped = detach(volume.stamp(action, stamp, labels)).await;
    api.backend.refresh_volumes();
    stamped
}

pub async fn backup(api: &DockerApi, request: &VolumeRequest) -> Result<Messages<VolumeMessage>, ApiError> {
    let (volume, (sender, archive)) = (volume(api, request)?, channel());
    let found = volume.get().await?;
    Ok(output(archive, volume.backup(found, sender)))
}

pub async fn restore(
    api: &DockerApi,
    messages: Streaming<VolumeMessage>,
) -> Result<RestoredVolume, ApiError> {
    let (request, archive) = input(messages).await?;
    let restored = detach(volume(api, &request)?.restore(archive, request.overwrite)).await;
    api.backend.refresh_volumes();
    let Restored { stopped, previous, has_digest } = restored?;
    Ok(RestoredVolume { stopped, previous: previous.unwrap_or_default(), lacks_digest: !has_digest })
}
