//! Login with user name and password, and renewal of tokens.

use std::collections::BTreeMap;

use tiphys_core::security::auth_rule::AuthRule;
use tiphys_core::security::passwords::{self, Passwords};
use tiphys_core::security::secret::Secret;
use tiphys_net::transport::{self, DialOptions};
use tiphys_proto::auth::authentication_client::AuthenticationClient;
use tiphys_proto::auth::{AuthRequest, RefreshTokenRequest};
use tiphys_proto::version::VersionRequest;
use tiphys_proto::version::version_client::VersionClient;
use tiphys_test::installation::{Builder, Principal};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request};

use crate::harness::fleet::{Cluster, create_namespace};

fn login(user: &str, password: &str) -> AuthRequest {
    AuthRequest {
        method: "userpass".into(),
        credentials: BTreeMap::from([
            ("clientid".to_owned(), user.to_owned()),
            ("clientsecret".to_owned(), password.to_owned()),
        ]),
        mode: "managed".into(),
        version: "test".into(),
        agent_namespace: "argocd".into(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn correct_password_gives_renewable_tokens() {
    let control = Cluster::embedded();
    create_namespace(&control.client(), "argocd").await;
    let users = format!("alice:{}\n", passwords::hash(&Secret::new("open sesame")).unwrap());
    let mut config = Builder::new("argocd").unwrap().principal_config(control.client()).unwrap();
    config.agents.tls = None;
    config.agents.auth = AuthRule::parse("userpass:users").unwrap();
    let file = Passwords::new("users", &users.into()).unwrap();
    config.agents.passwords = Some(file.clone());
    let principal = Principal::start(config, CancellationToken::new()).await.unwrap();
    principal.handle.ready().await;
    let channel =
        transport::dial(&DialOptions::new("127.0.0.1", principal.address.port(), None)).await.unwrap();
    let mut client = AuthenticationClient::new(channel.clone());

    for (user, password) in [("alice", "wrong"), ("alice", ""), ("bob", "open sesame"), ("", "")] {
        let refused = client.authenticate(login(user, password)).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unauthenticated, "{user}");
        assert_eq!(refused.message(), "user or password is wrong", "it tells whether {user:?} exists");
    }
    let other_method = AuthRequest { method: "mtls".into(), ..login("alice", "open sesame") };
    let refused = client.authenticate(other_method).await.unwrap_err();
    assert!(refused.message().contains("userpass"), "{refused}");
    let no_mode = AuthRequest { mode: "both".into(), ..login("alice", "open sesame") };
    assert_eq!(client.authenticate(no_mode).await.unwrap_err().code(), Code::InvalidArgument);

    // The login request of argocd-agent up to v0.7.
    let plain = AuthRequest {
        version: String::new(),
        agent_namespace: String::new(),
        ..login("alice", "open sesame")
    };
    client.authenticate(plain).await.unwrap();

    let pair = client.authenticate(login("alice", "open sesame")).await.unwrap().into_inner();
    assert_eq!(pair.principal_namespace, "argocd");
    let renewed = client
        .refresh_token(RefreshTokenRequest { refresh_token: pair.refresh_token.clone() })
        .await
        .unwrap()
        .into_inner();
    for token in [&pair.access_token, &renewed.access_token] {
        let mut request = Request::new(VersionRequest {});
        request.metadata_mut().insert("authorization", token.parse().unwrap());
        let version =
            VersionClient::new(channel.clone()).version(request).await.unwrap().into_inner().version;
        assert!(version.starts_with("tiphys-"), "{version}");
    }
    // An access token is not accepted for renewal.
    let misused = RefreshTokenRequest { refresh_token: pair.access_token };
    assert_eq!(client.refresh_token(misused).await.unwrap_err().code(), Code::Unauthenticated);

    file.replace(&Secret::new("# no users")).unwrap();
    let withdrawn = RefreshTokenRequest { refresh_token: pair.refresh_token };
    let refused = client.refresh_token(withdrawn).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated);
    assert!(refused.message().contains("no longer has this user"), "{refused}");
    principal.task.stop().await.unwrap();
}
