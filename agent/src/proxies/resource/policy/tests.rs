use http::Method;
use proptest::prelude::*;

use super::*;

fn request(text: &str) -> ApiRequest {
    let (method, path) = text.split_once(' ').unwrap();
    let (path, query) = path.split_once('?').map_or((path, None), |(path, query)| (path, Some(query)));
    ApiRequest::parse(&method.parse::<Method>().unwrap(), path, query).unwrap()
}

fn allow_list(text: &str) -> Policy {
    Policy::AllowList(AllowList::parse(text).unwrap())
}

fn managed(rules: &str) -> Policy {
    Policy::Managed(Mode::Managed, AllowList::parse(rules).unwrap())
}

/// The policy `managed` without rules, and its answer in short.
fn by_default(mode: Mode, text: &str) -> &'static str {
    match Policy::Managed(mode, AllowList::default()).evaluate(&request(text), false) {
        Verdict::Allowed => "passes",
        Verdict::If(Condition::Managed(_)) => "if managed",
        Verdict::If(Condition::MadeFrom { .. }) => "if made from a template",
        Verdict::Refused(_) => "refused",
    }
}

#[test]
fn managed_policy_passes_what_argo_cd_needs() {
    for (text, expected) in [
        ("GET /version", "passes"),
        ("GET /apis/apps/v1", "passes"),
        ("GET /openapi/v3/apis/apps/v1", "passes"),
        ("POST /version", "refused"),
        ("GET /metrics", "refused"),
        ("GET /versions", "refused"),
        ("GET /api/v1/namespaces/a/events", "passes"),
        ("GET /apis/events.k8s.io/v1/events", "passes"),
        ("GET /api/v1/namespaces/a/events?watch=1", "refused"),
        ("GET /api/v1/namespaces/a/pods", "refused"),
        ("GET /api/v1/namespaces/a/pods?watch=1", "refused"),
        ("GET /api/v1/watch/namespaces/a/pods/b", "refused"),
        ("GET /api/v1/namespaces/a/pods/b", "if managed"),
        ("GET /api/v1/namespaces/a/pods/b/log?follow=1", "if managed"),
        ("GET /api/v1/namespaces/a/pods/b/exec", "if managed"),
        ("POST /api/v1/namespaces/a/pods/b/eviction", "if managed"),
        ("DELETE /api/v1/namespaces/a/pods/b", "if managed"),
        ("DELETE /api/v1/namespaces/a/pods", "refused"),
        ("PUT /api/v1/namespaces/a/pods", "refused"),
        ("PUT /api/v1/namespaces/a/finalize", "if managed"),
        ("PATCH /apis/apps/v1/namespaces/a/deployments/b/scale", "if managed"),
        ("PATCH /apis/argoproj.io/v1alpha1/namespaces/a/rollouts/b/status", "if managed"),
        ("POST /apis/batch/v1/namespaces/a/jobs", "if made from a template"),
        ("POST /apis/argoproj.io/v1alpha1/namespaces/a/workflows", "if made from a template"),
        ("POST /apis/authorization.k8s.io/v1/selfsubjectaccessreviews", "passes"),
    ] {
        assert_eq!(by_default(Mode::Managed, text), expected, "{text}");
    }
}

#[test]
fn managed_policy_refuses_what_gives_rights() {
    for text in [
        "POST /api/v1/namespaces/a/secrets",
        "POST /api/v1/namespaces/a/secrets?dryRun=All",
        "POST /api/v1/namespaces/a/serviceaccounts",
        "POST /api/v1/namespaces/a/serviceaccounts/b/token",
        "POST /api/v1/namespaces/a/pods",
        "POST /api/v1/namespaces/a/pods/b/binding",
        "POST /api/v1/persistentvolumes",
        "GET /api/v1/nodes/n/proxy/exec",
        "POST /apis/apps/v1/namespaces/a/deployments",
        "POST /apis/batch/v1/namespaces/a/cronjobs",
        "POST /apis/rbac.authorization.k8s.io/v1/namespaces/a/roles",
        "POST /apis/rbac.authorization.k8s.io/v1/namespaces/a/rolebindings",
        "POST /apis/rbac.authorization.k8s.io/v1/clusterroles",
        "POST /apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
        "POST /apis/certificates.k8s.io/v1/certificatesigningrequests",
        "PUT /apis/certificates.k8s.io/v1/certificatesigningrequests/b/approval",
        "POST /apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations",
        "POST /apis/authentication.k8s.io/v1/tokenreviews",
        "POST /apis/argoproj.io/v1alpha1/namespaces/a/applications",
        "POST /apis/argoproj.io/v1alpha1/namespaces/a/applicationsets",
        "POST /apis/argoproj.io/v1alpha1/namespaces/a/appprojects",
        "POST /apis/example.com/v1/namespaces/a/anything",
    ] {
        assert_eq!(by_default(Mode::Managed, text), "refused", "{text}");
    }
}

#[test]
fn autonomous_agent_refuses_application_writes() {
    let objects = "/apis/argoproj.io/v1alpha1/namespaces/a";
    for (text, managed, autonomous) in [
        (format!("GET {objects}/applications/b"), "if managed", "if managed"),
        (format!("PUT {objects}/applications/b"), "if managed", "refused"),
        (format!("PATCH {objects}/applications/b/status"), "if managed", "refused"),
        (format!("PATCH {objects}/appprojects/b"), "if managed", "refused"),
        (format!("DELETE {objects}/applicationsets/b"), "if managed", "refused"),
        (format!("PATCH {objects}/rollouts/b"), "if managed", "if managed"),
    ] {
        assert_eq!(by_default(Mode::Managed, &text), managed, "{text}");
        assert_eq!(by_default(Mode::Autonomous, &text), autonomous, "{text}");
    }
}

#[test]
fn rule_opens_request_that_managed_policy_refuses() {
    let policy = managed("rules: [{verbs: [create], resources: [secrets], namespaces: [a]}]");
    let verdict = |text| policy.evaluate(&request(text), false);
    assert_eq!(verdict("POST /api/v1/namespaces/a/secrets"), Verdict::Allowed);
    let refused = |verdict| matches!(verdict, Verdict::Refused(why) if why.contains("--proxy-policy-file"));
    assert!(refused(verdict("POST /api/v1/namespaces/b/secrets")));
    assert!(matches!(verdict("GET /api/v1/namespaces/a/secrets/b"), Verdict::If(Condition::Managed(_))));
}

#[test]
fn allow_list_passes_only_listed_requests() {
    let policy = allow_list(
        "
rules:
- verbs: [get, list, watch]
  apiGroups: ['', apps]
  resources: [pods, 'pods/log', 'deployments*', 'deploy*/scale']
  namespaces: ['team-*']
- verbs: ['*']
  resources: [configmaps]
  namespaces: [shared]
  names: [settings]
- verbs: [get]
  resources: [nodes, namespaces]
- verbs: [get]
  nonResourceURLs: [/version, '/apis*']
",
    );
    for (text, passes) in [
        ("GET /api/v1/namespaces/team-a/pods", true),
        ("GET /api/v1/namespaces/team-a/pods/b/log?follow=1", true),
        ("GET /api/v1/namespaces/team-a/pods/b/exec", false),
        ("POST /api/v1/namespaces/team-a/pods", false),
        ("GET /api/v1/pods", false),
        ("GET /api/v1/namespaces/other/pods", false),
        ("GET /apis/apps/v1/namespaces/team-a/deployments", true),
        ("GET /apis/apps/v1/namespaces/team-a/deployments/d/scale", true),
        ("GET /apis/batch/v1/namespaces/team-a/pods", false),
        ("DELETE /api/v1/namespaces/shared/configmaps/settings", true),
        ("GET /api/v1/namespaces/shared/configmaps", false),
        ("DELETE /api/v1/namespaces/shared/configmaps", false),
        ("GET /api/v1/nodes/n", true),
        ("GET /api/v1/nodes", false),
        ("GET /api/v1/namespaces/any", true),
        ("GET /apis/apps/v1", true),
        ("GET /version", true),
        ("GET /metrics", false),
    ] {
        assert_eq!(policy.evaluate(&request(text), false) == Verdict::Allowed, passes, "{text}");
    }
}

#[test]
fn allow_list_rule_without_target_is_refused() {
    for text in [
        "rules: [{verbs: [get]}]",
        "rules: [{resources: [pods]}]",
        "rules: [{verbs: [get], resources: [pods], nonResourceURLs: [/version]}]",
        "rules: [{verbs: [get], resource: [pods]}]",
        "rule: []",
        "- a",
        "\0",
    ] {
        assert!(AllowList::parse(text).is_err(), "{text:?} was taken");
    }
    assert!(!AllowList::default().allows(&request("GET /version")));
}

fn requests() -> impl Strategy<Value = ApiRequest> {
    let method = prop::sample::select(vec!["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"]);
    let path = "(/(api/v1|apis/g/v1|version)?(/namespaces/n)?(/pods|/secrets|/events)?(/a)?(/log|/exec|/status)?(\\?watch=1)?)";
    (method, path).prop_filter_map("is no request", |(method, path)| {
        let (path, query) =
            path.split_once('?').map_or((path.as_str(), None), |(path, query)| (path, Some(query)));
        ApiRequest::parse(&method.parse().unwrap(), path, query).ok()
    })
}

proptest! {
    #[test]
    fn read_only_refuses_every_write(request in requests()) {
        for policy in [Policy::All, managed("rules: []"), allow_list("rules: [{verbs: ['*'], resources: ['*']}]")] {
            let verdict = policy.evaluate(&request, true);
            prop_assert!(request.is_read_only() || matches!(verdict, Verdict::Refused(_)));
            if request.is_read_only() {
                prop_assert_eq!(verdict, policy.evaluate(&request, false));
            }
        }
    }

    #[test]
    fn shorter_allow_list_never_allows_more(request in requests(), kept in 0usize..4) {
        let rules = [
            "{verbs: [get], resources: [pods]}",
            "{verbs: ['*'], resources: ['pods/*'], namespaces: [n]}",
            "{verbs: [list, watch], resources: [secrets], names: [a]}",
            "{verbs: ['*'], nonResourceURLs: ['*']}",
        ];
        let list = |count: usize| AllowList::parse(&format!("rules: [{}]", rules[..count].join(", "))).unwrap();
        prop_assert!(!list(kept).allows(&request) || list(4).allows(&request));
    }

    #[test]
    fn secrets_never_pass_unconditionally_by_default(request in requests()) {
        if matches!(&request.target, Target::Resource(path) if path.resource == "secrets") {
            prop_assert_ne!(managed("rules: []").evaluate(&request, false), Verdict::Allowed);
        }
    }
}

#[test]
fn secrets_and_ways_to_them_are_recognised() {
    for (text, expected) in [
        ("GET /api/v1/namespaces/a/secrets/b", true),
        ("GET /api/v1/%73ecrets", true),
        ("GET /api/v1/watch/namespaces/a/secrets", true),
        ("PATCH /api/v1/namespaces/a/secrets/b?dryRun=All", true),
        ("GET /api/v1/namespaces/a/pods/b/exec", true),
        ("GET /api/v1/nodes/a/proxy/pods", true),
        ("GET /api/v1/proxy/nodes/a", true),
        ("GET /apis/image.openshift.io/v1/namespaces/a/imagestreams/b/secrets", true),
        ("GET /api/v1/namespaces/secrets", false),
        ("GET /api/v1/namespaces/a/pods/secrets/log", false),
        ("GET /apis/external-secrets.io/v1/namespaces/a/externalsecrets/b", false),
        ("GET /version", false),
    ] {
        assert_eq!(may_expose_secrets(&request(text)), expected, "{text}");
    }
}
