//! Helpers for this crate's tests.

use std::time::SystemTime;

use mesh_identity::tls::NodeIdentity;
use mesh_identity::{
    CertificateAuthority, CertificateRequest, NODE_CERTIFICATE_VALIDITY, ReloadableTls, TrustBundle,
};
use mesh_model::id::{ClusterId, NodeId};
use mesh_model::spec::Role;

/// Returns the TLS identity of the only manager of a new cluster.
pub(crate) fn manager_tls() -> ReloadableTls {
    mesh_tls::install_provider();
    let cluster = ClusterId::from_bits(1);
    let authority = CertificateAuthority::create(cluster, SystemTime::now()).unwrap();
    let request = CertificateRequest::create().unwrap();
    let subject = (NodeId::from_bits(1), Role::Manager, cluster);
    let certificate = authority
        .issue(
            &request.request_pem,
            subject,
            SystemTime::now(),
            NODE_CERTIFICATE_VALIDITY,
        )
        .unwrap();
    let identity = NodeIdentity::new(&certificate, &request.key_pem).unwrap();
    ReloadableTls::new(&identity, TrustBundle::single(authority.root().clone())).unwrap()
}
