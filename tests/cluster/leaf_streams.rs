//! JetStream on both sides of leafnodes, without replicas.

use crate::topology::{Topology, run};

/// Scenario 48.
#[test]
fn copies_of_a_stream_at_the_edge_go_on_when_it_is_back() {
    run(r#"let from {"name":"EDGE","external":{"api":"$JS.edge.API"}}
        start H hub jetstream=hub
        line P H.leaf
        start L remote=P jetstream=edge
        start M remote=H jetstream=other
        request L $JS.API.STREAM.CREATE.EDGE {"name":"EDGE","subjects":["e"]} => config
        request L e one => seq=1
        request H $JS.edge.API.INFO => streams=1
        request H $JS.API.STREAM.CREATE.M {"name":"M","mirror":%from} => config
        request H $JS.API.STREAM.CREATE.S {"name":"S","sources":[%from]} => config
        request H $JS.API.STREAM.INFO.M => state.messages=1
        request H $JS.API.STREAM.INFO.S => state.messages=1
        # Another domain that comes and goes disturbs nothing.
        restart M
        leafs H=2
        reload L leafnodes jetstream=edge
        leafs H=1
        request L e two => seq=2
        reload L remote=P jetstream=edge
        request H $JS.API.STREAM.INFO.M => state.messages=2
        request H $JS.API.STREAM.INFO.S => state.messages=2
        cut P
        request L e three => seq=3
        request H $JS.API.STREAM.INFO.M => state.messages=3 state.last_seq=3
        request H $JS.API.STREAM.INFO.S => state.messages=3 state.last_seq=3"#);
}

/// Scenario 51.
#[test]
fn a_server_without_streams_passes_requests_to_its_default_domain() {
    run(r#"let with account=X{jetstream: enabled} accounts=SYS
        start H hub jetstream=hub %with
        start L remote=x@H{account: X} accounts=X,SYS {default_js_domain { X: hub }}
        request L/x $JS.API.STREAM.CREATE.S {"name":"S"} => config.name=S
        request H/x $JS.API.STREAM.INFO.S => config.name=S
        start H hub jetstream %with {default_js_domain { X: "" }}
        start L remote=x@H{account: X} accounts=X,SYS {default_js_domain { X: "" }}
        request L/x $JS.API.STREAM.CREATE.T {"name":"T"} => config.name=T
        start H hub jetstream %with
        start L remote=x@H{account: X} jetstream %with
        ours L log L name that in the client
        request H/x $JS.API.STREAM.CREATE.U {"name":"U"} => *#1
        request L/x $JS.API.INFO => *#1 *.streams=0
        fail F jetstream=own %with {default_js_domain { X: hub }} => default_js_domain contains account name "X" with enabled JetStream"#);
}

#[test]
fn the_api_of_a_domain_can_be_imported_along_a_chain() {
    run(r#"let accounts accounts=SYS \
            account=IN{jetstream: enabled, exports: [{ service: foo }, { service: "_INBOX.>" }, { service: "$JS.edge.API.>", response_type: stream }]} \
            account=U{imports: [{ service: { account: IN, subject: foo } }, { service: { account: IN, subject: "_INBOX.>" } }, \
                { service: { account: IN, subject: "$JS.edge.API.>" }, to: "edge.>" }]}
        start H hub %accounts
        start L remote=in@H{account: IN} jetstream=edge %accounts
        start M hub remote=u@H
        start N remote=M
        request L/u edge.STREAM.CREATE.S {"name":"S","subjects":["foo"]} => config.name=S
        request L/u foo one => seq=1
        request N edge.STREAM.INFO.S => state.messages=1
        request N foo two => stream=S"#);
}

#[test]
fn a_reload_changes_mappings_into_a_stream_for_leafnodes_too() {
    run(r#"start H hub jetstream=hub {mappings { in: "s.one" }}
        start L remote=H
        request H $JS.API.STREAM.CREATE.S {"name":"S","subjects":["s.*"]} => config
        request L in x => stream=S
        reload H hub jetstream=hub {mappings { other: "s.two" }}
        request L other x => stream=S
        request L $JS.hub.API.STREAM.MSG.GET.S {"last_by_subj":"s.two"} => message"#);
}

#[test]
fn a_source_in_another_domain_ends_with_the_update_that_removes_it() {
    run(r#"let api "external":{"api":"$JS.b.API"}
        start H hub
        start A remote=H jetstream=a
        start B remote=H jetstream=b
        leafs H=2
        request B $JS.API.STREAM.CREATE.X {"name":"X","first_seq":1000000000} => config
        request B $JS.API.STREAM.CREATE.Y {"name":"Y"} => config
        request B X one => seq=1000000000
        request A $JS.b.API.INFO => streams=2
        request A $JS.API.STREAM.CREATE.S {"name":"S","sources":[{"name":"X",%api},{"name":"Y",%api}]} => config
        request A $JS.API.STREAM.CREATE.M {"name":"M","mirror":{"name":"X",%api}} => config
        request A $JS.API.STREAM.INFO.S => state.messages=1
        request A $JS.API.STREAM.UPDATE.S {"name":"S","sources":[{"name":"Y",%api}]} => sources.*#1
        request B X two => seq=1000000001
        request A $JS.API.STREAM.INFO.M => state.first_seq=1000000000 state.messages=2
        request B Y three => seq=1
        request A $JS.API.STREAM.MSG.GET.S {"seq":2} => message.subject=Y
        request A $JS.API.STREAM.INFO.S => state.messages=2"#);
}

#[test]
fn a_leafnode_that_reconnects_leaves_the_sources_of_other_domains_alone() {
    let mut topology = Topology::default();
    topology.run(
        r#"start H hub jetstream=hub
        start L remote=H jetstream=l
        start M remote=H jetstream=m
        request H $JS.l.API.STREAM.CREATE.L {"name":"L"} => config
        request H $JS.m.API.STREAM.CREATE.M {"name":"M"} => config
        request H $JS.API.STREAM.CREATE.S {"name":"S","sources":[ \
            {"name":"L","external":{"api":"$JS.l.API"}},{"name":"M","external":{"api":"$JS.m.API"}}]} => config
        request L L one => seq
        request M M one => seq
        request H $JS.API.STREAM.INFO.S => sources.[name:L].lag=0 sources.[name:L].active>0 state.messages>1"#,
    );
    // Creating the source's consumer again would be a request to the API.
    let requests =
        |topology: &Topology| topology.server("L").monitor("/jsz")["api"]["total"].as_u64();
    let before = requests(&topology).expect("a count");
    topology.run(
        "reload M leafnodes jetstream=m
        leafs H=1
        request M M two => seq
        reload M remote=H jetstream=m
        request H $JS.API.STREAM.INFO.S => state.messages>2",
    );
    assert_eq!(requests(&topology), Some(before));
}

#[test]
fn servers_with_one_name_in_different_domains_both_keep_their_jetstream() {
    run(r#"let with name=SAME account=X{jetstream: enabled} accounts=SYS
        start H hub jetstream=hub %with
        start L remote=x@H{account: X} remote=sys@H{account: SYS} jetstream=edge %with
        leafs H,L=2
        sub stats H/sys $SYS.SERVER.*.STATSZ
        event stats server.id=<L.id> server.name=SAME server.domain=edge
        request H/sys $SYS.REQ.SERVER.PING => *#2 *.server.name=SAME
        request H/x $JS.API.STREAM.CREATE.S {"name":"S"} => config
        request L/x $JS.API.INFO => *#1 *.domain=edge *.streams=0
        request L/x $JS.hub.API.INFO => streams=1"#);
}
