PRAGMA application_id = 1464157780;
PRAGMA user_version = 3;
BEGIN TRANSACTION;
CREATE TABLE attachment (container TEXT NOT NULL, ifname TEXT NOT NULL, ident TEXT NOT NULL, network TEXT NOT NULL, bridge TEXT NOT NULL, host_ifname TEXT NOT NULL, mac TEXT NOT NULL, mtu INTEGER NOT NULL, hairpin INTEGER NOT NULL, multicast_route INTEGER NOT NULL, addresses TEXT NOT NULL, routes TEXT NOT NULL, netns TEXT NOT NULL, netns_device INTEGER NOT NULL, netns_inode INTEGER NOT NULL, label TEXT NOT NULL, memo TEXT NOT NULL, made_at_s REAL NOT NULL, under_way TEXT, PRIMARY KEY (container, ifname)) STRICT, WITHOUT ROWID;
INSERT INTO "attachment" VALUES('181045e28af32a3a70e467d9830a5759ceec6637d9f94caf381d046a472826e4','eth0','docker:812434ac0e46','docker:6444de53fbda994d35a3367915ead65f248db099963f237d28dfbe3f5894639d','weave','vethweplff952bc','ca:89:42:7f:c9:23',1300,1,0,'10.32.3.7/24 fd00:32::a20:307/120','','/var/run/docker/netns/1f5bfa2614b2',7,4026532390,'db','',1.79897250300619053844e+09,NULL);
INSERT INTO "attachment" VALUES('blue','ethwe','blue','','weave','vethwepl3d0c0d3','c2:a7:94:37:f3:44',1414,1,1,'10.32.6.2/24 fd00:32::a20:602/120','','/var/run/netns/blue',7,4026532839,'','',1.79897251432704973223e+09,NULL);
INSERT INTO "attachment" VALUES('d82a26dafcf0f07859606aa75178149c794cd97403c4fcece9cd981d40403b11','ethwe','d82a26dafcf0f07859606aa75178149c794cd97403c4fcece9cd981d40403b11','','weave','vethwepl968f9cb','2a:06:95:f0:28:cc',1350,1,1,'10.32.0.3/12 fd00:32::a20:3/108','','/proc/596/ns/net',7,4026532971,'web','',1.79897252061112213139e+09,NULL);
INSERT INTO "attachment" VALUES('ended','eth0','ended','net-ended','weave','vethwepl06ac209','66:7f:9e:11:5c:bc',1414,1,0,'10.45.156.37/22 fd00:32::a2d:9c25/118','0.0.0.0/0@10.45.156.36 ::/0@fd00:32::a2d:9c24','/run/netns/ended',7,4026532518,'','{"ipam_type":"","sandbox":"/run/netns/ended","gateway":"10.45.156.36","gateway6":"fd00:32::a2d:9c24","gateways":{},"dns":{"nameservers":["10.45.156.36","fd00:32::a2d:9c24"],"search":["weave.local."]},"pod":{},"names":[],"folder":"","ports":[],"ports6":[],"routed_here":false,"unique":false}',1.79897250785423517228e+09,NULL);
INSERT INTO "attachment" VALUES('fa72d2c74de01df7091b2d4aadbafad4daee8f7b3bba5b2344e98b7cd6b81a52','eth1','fa72d2c74de01df7091b2d4aadbafad4daee8f7b3bba5b2344e98b7cd6b81a52:eth1','','br1','vethwepl0f732f7','da:ff:19:05:6a:fe',1500,1,1,'10.62.0.1/24','','/proc/661/ns/net',7,4026532912,'job','',1.79897252360309553142e+09,NULL);
INSERT INTO "attachment" VALUES('fa72d2c74de01df7091b2d4aadbafad4daee8f7b3bba5b2344e98b7cd6b81a52','ethwe','fa72d2c74de01df7091b2d4aadbafad4daee8f7b3bba5b2344e98b7cd6b81a52','','br2','vethwepl02015f1','b2:00:f2:5a:38:20',1500,1,1,'10.60.1.77/24','','/proc/661/ns/net',7,4026532912,'job','',1.79897252206372761725e+09,NULL);
INSERT INTO "attachment" VALUES('local','eth0','local','net-local','br2','vethwepl7c50d21','76:2f:3f:fe:c0:65',1500,1,0,'10.60.1.2/24 fd00:60::2/64','0.0.0.0/0@10.60.1.3','/run/netns/local',7,4026532648,'','{"ipam_type":"host-local","sandbox":"/run/netns/local","gateway":"10.60.1.3","gateway6":"","gateways":{"10.60.1.2/24":"10.60.1.1","fd00:60::2/64":"fd00:60::1"},"dns":{},"pod":{},"names":[],"folder":"/run/h1/networks/net-local","ports":[],"ports6":[],"routed_here":false,"unique":false}',1.79897251075043082234e+09,NULL);
INSERT INTO "attachment" VALUES('published','eth0','published','podman','weave','vethweplb859a71','7e:54:c7:db:32:a1',1414,1,0,'10.32.4.1/24 fd00:32::a20:401/120','0.0.0.0/0@10.32.0.1 ::/0@fd00:32::a20:1','/run/netns/published',7,4026532453,'published','{"ipam_type":"","sandbox":"/run/netns/published","gateway":"10.32.0.1","gateway6":"fd00:32::a20:1","gateways":{},"dns":{},"pod":{"K8S_POD_NAME":"published"},"names":["published"],"folder":"","ports":[{"host_port":8080,"container_port":80,"protocol":"tcp","host_ip":"","range":1}],"ports6":[{"host_port":8080,"container_port":80,"protocol":"tcp","host_ip":"","range":1}],"routed_here":true,"unique":true}',1.79897250654224920276e+09,NULL);
INSERT INTO "attachment" VALUES('side','eth0','side','net-side','br1','vethweplb2f0925','72:9b:97:9e:9a:96',1500,1,0,'10.32.5.2/24 fd00:32::a20:502/120','0.0.0.0/0@10.32.5.1 ::/0@fd00:32::a20:501','/run/netns/side',7,4026532583,'','{"ipam_type":"","sandbox":"/run/netns/side","gateway":"10.32.5.1","gateway6":"fd00:32::a20:501","gateways":{},"dns":{},"pod":{},"names":[],"folder":"","ports":[],"ports6":[],"routed_here":false,"unique":false}',1.79897250911824846267e+09,NULL);
CREATE TABLE ipam_owned (address INTEGER PRIMARY KEY, prefix_len INTEGER NOT NULL, ident TEXT NOT NULL, is_container INTEGER NOT NULL, position INTEGER NOT NULL) STRICT;
INSERT INTO "ipam_owned" VALUES(167903489,24,'weave:expose',0,2);
INSERT INTO "ipam_owned" VALUES(169869313,12,'weave:expose',0,0);
INSERT INTO "ipam_owned" VALUES(169869314,12,'foreign',0,10);
INSERT INTO "ipam_owned" VALUES(169869315,12,'d82a26dafcf0f07859606aa75178149c794cd97403c4fcece9cd981d40403b11',0,14);
INSERT INTO "ipam_owned" VALUES(169870087,24,'docker:812434ac0e46',0,3);
INSERT INTO "ipam_owned" VALUES(169870116,24,'weave:network',0,4);
INSERT INTO "ipam_owned" VALUES(169870334,24,'weave:expose',0,1);
INSERT INTO "ipam_owned" VALUES(169870337,24,'published',0,5);
INSERT INTO "ipam_owned" VALUES(169870593,24,'weave:expose:br1',0,8);
INSERT INTO "ipam_owned" VALUES(169870594,24,'side',0,9);
INSERT INTO "ipam_owned" VALUES(169870849,24,'weave:gateway',0,11);
INSERT INTO "ipam_owned" VALUES(169870850,24,'blue',0,12);
INSERT INTO "ipam_owned" VALUES(170761252,22,'weave:network',0,6);
INSERT INTO "ipam_owned" VALUES(170761253,22,'ended',0,7);
INSERT INTO "ipam_owned" VALUES(171704653,24,'fa72d2c74de01df7091b2d4aadbafad4daee8f7b3bba5b2344e98b7cd6b81a52',0,15);
INSERT INTO "ipam_owned" VALUES(171835393,24,'fa72d2c74de01df7091b2d4aadbafad4daee8f7b3bba5b2344e98b7cd6b81a52:eth1',0,16);
CREATE TABLE ipam_ring (token INTEGER PRIMARY KEY, peer INTEGER NOT NULL, version INTEGER NOT NULL, free INTEGER NOT NULL) STRICT;
INSERT INTO "ipam_ring" VALUES(169869312,226503690289153,11,524277);
INSERT INTO "ipam_ring" VALUES(170393600,226507985256450,2,367616);
INSERT INTO "ipam_ring" VALUES(170761216,226503690289153,2,510);
INSERT INTO "ipam_ring" VALUES(170761728,226503690289153,0,512);
INSERT INTO "ipam_ring" VALUES(170762240,226507985256450,0,155648);
CREATE TABLE ipam_seed (position INTEGER PRIMARY KEY, peer INTEGER NOT NULL) STRICT;
INSERT INTO "ipam_seed" VALUES(0,226503690289153);
INSERT INTO "ipam_seed" VALUES(1,226507985256450);
CREATE TABLE peer (position INTEGER PRIMARY KEY, text TEXT NOT NULL UNIQUE) STRICT;
INSERT INTO "peer" VALUES(0,'10.99.0.2');
CREATE TABLE setting (key TEXT PRIMARY KEY, value TEXT NOT NULL) STRICT;
INSERT INTO "setting" VALUES('name','ce:01:00:00:00:01');
INSERT INTO "setting" VALUES('bridge','weave');
INSERT INTO "setting" VALUES('ipam_name','ce:01:00:00:00:01');
INSERT INTO "setting" VALUES('ipam_range','10.32.0.0/12');
INSERT INTO "setting" VALUES('boot','00000000-0000-4000-8000-000000000000');
INSERT INTO "setting" VALUES('cni-inherited-networks','');
INSERT INTO "setting" VALUES('docker-network:d3376a98efb5166d9e53aeb3df7da8f5d7f5b3e1ccc55e41ffbf994194a8872d','{"multicast":true,"mtu":null,"gateways":[],"gateways6":[],"ipv6":true,"name":"weave","subnet":"10.32.0.0/12","ip_range":"","tokens":[],"internal":false,"inherited":false,"dockers_ipam":false,"prefix":"","subnet6":"","replicas":false}');
INSERT INTO "setting" VALUES('container_mtu','1414');
INSERT INTO "setting" VALUES('neighbours','ce:02:00:00:00:02 10.99.0.2:6783');
INSERT INTO "setting" VALUES('names:weave:expose','other
gate.weave.local. 10.32.0.1
gate.weave.local. fd00:32::a20:1');
INSERT INTO "setting" VALUES('ipam_fixed','[169870334,169870087,169870849,169870850]');
INSERT INTO "setting" VALUES('networks:record:ce01000000010231302e33322e332e302f3234','lcQGzgEAAAABAqwxMC4zMi4zLjAvMjTPAAABotsd8hfENoSmc3VibmV0ks4KIAMAGKZtZW1iZXKjYXBwpnJhbmdlc5GSzgogAwDOCiAD/6dnYXRld2F5ww==');
INSERT INTO "setting" VALUES('exposed','{"10.32.3.254/24":false,"fd00:99::1/64":true}');
INSERT INTO "setting" VALUES('names:weave:extern','other
printer.weave.local. 192.0.2.7
printer.weave.local. 2001:db8::7');
INSERT INTO "setting" VALUES('docker-network:6444de53fbda994d35a3367915ead65f248db099963f237d28dfbe3f5894639d','{"multicast":false,"mtu":1300,"gateways":["10.32.3.254/24"],"gateways6":["fd00:32::a20:3fe/120"],"ipv6":true,"name":"app","subnet":"10.32.3.0/24","ip_range":"","tokens":[],"internal":false,"inherited":false,"dockers_ipam":false,"prefix":"","subnet6":"","replicas":false}');
INSERT INTO "setting" VALUES('networks:own:10.32.3.0/24 app','{"claim":{"settings":{"name":"app","subnet":[169870080,24],"gateway":169870334},"created":1798972502541,"nick":"h1"},"users":["docker:6444de53fbda994d35a3367915ead65f248db099963f237d28dfbe3f5894639d"]}');
INSERT INTO "setting" VALUES('networks:record:ce01000000010131302e33322e332e302f323420617070','lcQGzgEAAAABAbAxMC4zMi4zLjAvMjQgYXBwzwAAAaLbHfIXxEiDqHNldHRpbmdzg6RuYW1lo2FwcKZzdWJuZXSSzgogAwAYp2dhdGV3YXnOCiAD/qdjcmVhdGVkzwAAAaLbHfINpG5pY2uiaDE=');
INSERT INTO "setting" VALUES('names:181045e28af32a3a70e467d9830a5759ceec6637d9f94caf381d046a472826e4','attached
alias 181045e28af3 10.32.3.7
alias 181045e28af3 fd00:32::a20:307
db.weave.local. 10.32.3.7
db.weave.local. fd00:32::a20:307
by-endpoint
primary db.weave.local.');
INSERT INTO "setting" VALUES('networks:own:10.32.4.0/24 podman','{"claim":{"settings":{"name":"podman","subnet":[169870336,24],"isolated":false},"created":1798972506517,"nick":"h1"},"users":["podman"]}');
INSERT INTO "setting" VALUES('networks:record:ce01000000010131302e33322e342e302f323420706f646d616e','lcQGzgEAAAABAbMxMC4zMi40LjAvMjQgcG9kbWFuzwAAAaLbHgGfxEiDqHNldHRpbmdzg6RuYW1lpnBvZG1hbqZzdWJuZXSSzgogBAAYqGlzb2xhdGVkwqdjcmVhdGVkzwAAAaLbHgGVpG5pY2uiaDE=');
INSERT INTO "setting" VALUES('names:published','attached
published.weave.local. 10.32.4.1
published.weave.local. fd00:32::a20:401
by-endpoint
primary published.weave.local.');
INSERT INTO "setting" VALUES('networks:own:10.45.156.0/22 net-ended','{"claim":{"settings":{"name":"net-ended","subnet":[170761216,22]},"created":1798972506997,"nick":"h1"},"users":["cni"]}');
INSERT INTO "setting" VALUES('networks:record:ce01000000010131302e34352e3135362e302f3232206e65742d656e646564','lcQGzgEAAAABAbgxMC40NS4xNTYuMC8yMiBuZXQtZW5kZWTPAAABotseA3rEQYOoc2V0dGluZ3OCpG5hbWWpbmV0LWVuZGVkpnN1Ym5ldJLOCi2cABanY3JlYXRlZM8AAAGi2x4DdaRuaWNromgx');
INSERT INTO "setting" VALUES('networks:record:ce01000000010231302e34352e3135362e302f3232','lcQGzgEAAAABAq4xMC40NS4xNTYuMC8yMs8AAAGi2x4D78Qzg6ZzdWJuZXSSzgotnAAWpm1lbWJlcqluZXQtZW5kZWSmcmFuZ2VzkZLOCi2cAM4KLZ//');
INSERT INTO "setting" VALUES('names:ended','attached
ended.weave.local. 10.45.156.37
ended.weave.local. fd00:32::a2d:9c25
primary ended.weave.local.');
INSERT INTO "setting" VALUES('networks:record:ce01000000010231302e33322e352e302f3234','lcQGzgEAAAABAqwxMC4zMi41LjAvMjTPAAABotseCAjEGIKmc3VibmV0ks4KIAUAGKd1bm5hbWVkww==');
INSERT INTO "setting" VALUES('gateways','br1=10.32.5.1/24 br2=10.60.1.3/24');
INSERT INTO "setting" VALUES('gateways6','br1=fd00:32::a20:501/120');
INSERT INTO "setting" VALUES('networks:record:ce01000000010231302e33322e362e302f3234','lcQGzgEAAAABAqwxMC4zMi42LjAvMjTPAAABotseGBbEGIKmc3VibmV0ks4KIAYAGKd1bm5hbWVkww==');
INSERT INTO "setting" VALUES('names:blue','attached
blue.weave.local. 10.32.6.2
blue.weave.local. fd00:32::a20:602
primary blue.weave.local.');
INSERT INTO "setting" VALUES('lasting:d82a26dafcf0f07859606aa75178149c794cd97403c4fcece9cd981d40403b11:ethwe','{"origin":{"socket":"/var/run/docker.sock"},"mac":"2a:06:95:f0:28:cc","addresses":["10.32.0.3/12","fd00:32::a20:3/108"],"mtu":1350,"hosts":{"own_names":["d82a26dafcf0"],"extra":["mail:192.0.2.25"],"path":"/var/lib/docker/containers/d82a26dafcf0f07859606aa75178149c794cd97403c4fcece9cd981d40403b11/hosts"},"aliases":["shop"],"default_route":true}');
INSERT INTO "setting" VALUES('names:d82a26dafcf0f07859606aa75178149c794cd97403c4fcece9cd981d40403b11','attached
shop.weave.local. 10.32.0.3
shop.weave.local. fd00:32::a20:3
web.weave.local. 10.32.0.3
web.weave.local. fd00:32::a20:3
primary shop.weave.local.');
INSERT INTO "setting" VALUES('lasting:fa72d2c74de01df7091b2d4aadbafad4daee8f7b3bba5b2344e98b7cd6b81a52:ethwe','{"origin":{"socket":"/var/run/docker.sock"},"mac":"b2:00:f2:5a:38:20","addresses":["10.60.1.77/24"],"mtu":null,"hosts":null,"aliases":null,"default_route":true}');
INSERT INTO "setting" VALUES('lasting:fa72d2c74de01df7091b2d4aadbafad4daee8f7b3bba5b2344e98b7cd6b81a52:eth1','{"origin":{"socket":"/var/run/docker.sock"},"mac":"da:ff:19:05:6a:fe","addresses":["10.62.0.1/24"],"mtu":null,"hosts":null,"aliases":null,"default_route":true}');
INSERT INTO "setting" VALUES('mac-history','{"ring":"536e52135ccb49bd88edd16cd71f46c39ee62784d2735f7b9b2f30a1a542fafc","history":{"unused":[[169869312,169869313],[169869316,169870087],[169870088,169870116],[169870117,169870334],[169870335,169870337],[169870338,169870593],[169870595,169870849],[169870851,170393600],[170761216,170761252],[170761254,170762240]],"derived":[]}}');
COMMIT;
