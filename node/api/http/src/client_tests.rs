//! Client tests with a missing daemon, or one of another version.

use pollux_api::{ErrorKind, NodeHealthView, VmRunStateView};
use tokio::{io::AsyncReadExt, net::UnixListener};

use super::client::ApiClient;

#[tokio::test]
async fn dropped_write_is_unknown_and_read_unavailable() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("api.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let client = ApiClient::new(&path);
    let dies = async {
        for _ in 0..2 {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut taken = [0; 64];
            let _ = stream.read(&mut taken).await.unwrap();
        }
    };
    let requests = async {
        let change = client.delete_vm("web").await.unwrap_err();
        let read = client.vms().await.unwrap_err();
        (change.kind, read.kind)
    };
    let ((), kinds) = tokio::join!(dies, requests);
    assert_eq!(kinds, (ErrorKind::Unknown, ErrorKind::Unavailable));
}

#[tokio::test]
async fn without_a_daemon_the_error_names_the_socket_and_what_to_do() {
    let error = ApiClient::new("/nonexistent/api.sock").cluster().await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Unavailable);
    assert!(error.message.contains("/nonexistent/api.sock"), "{error:?}");
    assert!(error.todo.contains("pollux node run"), "{error:?}");
}

#[test]
fn new_enum_values_decode_as_unknown() {
    assert_eq!(serde_json::from_str::<VmRunStateView>("\"hibernating\"").unwrap(), VmRunStateView::Unknown);
    assert_eq!(serde_json::from_str::<NodeHealthView>("\"tired\"").unwrap(), NodeHealthView::Unknown);
    assert_eq!(serde_json::from_str::<ErrorKind>("\"overloaded\"").unwrap(), ErrorKind::Internal);
    assert_eq!(serde_json::to_string(&VmRunStateView::Unknown).unwrap(), "\"unknown\"");
}
