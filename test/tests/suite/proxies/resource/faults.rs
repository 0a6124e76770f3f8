//! Clients, agents and principals that disconnect, hang or die.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn dropped_watches_end_at_cluster() {
    let (fleet, backend) = with_backend().await;
    let client = client_of(&fleet, "edge").await;
    let mut watches = Vec::new();
    for _ in 0..100 {
        let mut body = watch(&client).await;
        assert!(body.frame().await.unwrap().is_ok());
        watches.push(body);
    }
    assert_eq!(backend.ended.available_permits(), 0);
    drop(watches);
    backend.ended.acquire_many(100).await.unwrap().forget();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_responses_do_not_block_others() {
    let (fleet, _backend) = with_backend().await;
    let client = client_of(&fleet, "edge").await;
    let mut stuck = Vec::new();
    for _ in 0..20 {
        stuck.push(client.send(request(Method::GET, "/api/v1/configmaps", "")).await.unwrap());
    }
    for _ in 0..50 {
        assert_eq!(get(&client, "/version").await.0, 200);
    }
    let bytes = stuck.remove(0).into_body().collect().await.unwrap().to_bytes();
    assert_eq!(bytes.len(), backend::PIECES * (64 << 10));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn dead_agent_fails_requests_until_it_returns() {
    let (mut fleet, _backend) = with_backend().await;
    let client = client_of(&fleet, "edge").await;
    let mut body = watch(&client).await;
    assert!(body.frame().await.unwrap().is_ok());
    let waits = client.send(request(Method::GET, "/api/v1/nodes", ""));
    let dies = async {
        // The request must get a response, whether or not the agent has received it.
        fleet.kill_agent("edge");
    };
    let (answer, ()) = tokio::join!(waits, dies);
    let (status, refused) = read(answer.unwrap()).await;
    assert_eq!((status, &refused["kind"]), (502, &json!("Status")), "{refused}");
    assert!(body.frame().await.is_none_or(|frame| frame.is_err()), "the watch goes on");
    Fleet::until("the answer that it is gone", async || {
        let (status, refused) = get(&client, "/api/v1/nodes").await;
        assert_eq!(status, 502, "{refused}");
        refused["message"].as_str().unwrap().contains("it disconnected at 2").then_some(())
    })
    .await;
    fleet.start_agent("edge");
    until_served(&client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_waits_for_returning_agent() {
    let (mut fleet, _backend) = with_backend().await;
    let client = client_of(&fleet, "edge").await;
    // A request waits only a limited time for the agent, which a slow machine may exceed. So try several times.
    for _ in 0..5 {
        fleet.kill_agent("edge");
        Fleet::until("the agent gone", async || {
            fleet.principal().agents().iter().all(|agent| agent.connected_since.is_none()).then_some(())
        })
        .await;
        let comes_back = async {
            tokio::task::yield_now().await;
            fleet.start_agent("edge");
        };
        if tokio::join!(get(&client, "/version"), comes_back).0.0 == 200 {
            return;
        }
        until_served(&client).await;
    }
    panic!("nobody waited for the agent");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_principal_has_tunnels_again() {
    let (mut fleet, _backend) = with_backend().await;
    let client = client_of(&fleet, "edge").await;
    fleet.kill_principal();
    assert!(client.send(request(Method::GET, "/version", "")).await.is_err());
    fleet.start_principal().await;
    Fleet::until("the tunnel", async || {
        let answer = client.send(request(Method::GET, "/version", "")).await.ok()?;
        (answer.status() == 200).then_some(())
    })
    .await;
}

async fn watch(client: &Client) -> Body {
    let answer = client.send(request(Method::GET, "/api/v1/pods?watch=true", "")).await.unwrap();
    assert_eq!(answer.status(), 200);
    answer.into_body()
}
