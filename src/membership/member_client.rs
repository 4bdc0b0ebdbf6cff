//! Client of the `MaintenanceService` of another member, on its peer port.

use nezha_api::client::Dialer;
use nezha_api::v1::maintenance_service_client::MaintenanceServiceClient;
use tonic::Request;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};

use crate::raft::{MemberInfo, RaftHandle};

/// Connects to `member`. Another node at its address rejects the calls. Errors: why the connection failed.
pub async fn connect(
    dialer: &Dialer,
    raft: &RaftHandle,
    member: &MemberInfo,
) -> Result<MaintenanceServiceClient<InterceptedService<Channel, impl Interceptor + use<>>>, String> {
    let endpoint = Endpoint::from_shared(format!("http://{}", member.node.peer_addr));
    let connecting = dialer.connect(endpoint.map_err(|error| error.to_string())?);
    let channel = connecting
        .await
        .map_err(|_| format!("no connection to {}", member.node.peer_addr))?;
    let (raft, id) = (raft.clone(), member.id);
    let sign = move |mut request: Request<()>| {
        raft.identity().sign(request.metadata_mut(), id);
        Ok(request)
    };
    Ok(MaintenanceServiceClient::with_interceptor(channel, sign))
}
