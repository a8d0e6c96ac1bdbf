PRAGMA application_id = 1464157780;
PRAGMA user_version = 3;
BEGIN TRANSACTION;
CREATE TABLE attachment (container TEXT NOT NULL, ifname TEXT NOT NULL, ident TEXT NOT NULL, network TEXT NOT NULL, bridge TEXT NOT NULL, host_ifname TEXT NOT NULL, mac TEXT NOT NULL, mtu INTEGER NOT NULL, hairpin INTEGER NOT NULL, multicast_route INTEGER NOT NULL, addresses TEXT NOT NULL, routes TEXT NOT NULL, netns TEXT NOT NULL, netns_device INTEGER NOT NULL, netns_inode INTEGER NOT NULL, label TEXT NOT NULL, memo TEXT NOT NULL, made_at_s REAL NOT NULL, under_way TEXT, PRIMARY KEY (container, ifname)) STRICT, WITHOUT ROWID;
INSERT INTO "attachment" VALUES('8108f1ac5be974806bd93f32b807385d343bc2b6df610709700ff47182c107ee','ethwe0','docker:506147081f93','docker:38830028d3dbcf81eb736404765bc151b748a05e5c769246c43496f21867f6b9','weave','vethwepldad466c','52:ab:66:77:17:5e',1300,1,0,'10.32.3.7/24 fd00:32::a20:307/120','','/var/run/docker/netns/075e0dbdc1b9',7,4026532575,'db','',1.7985095197194836139e+09,NULL);
INSERT INTO "attachment" VALUES('94c45e521af105fcbaac1b53fb258a5390225b29673872e89af7b202add932c1','eth1','94c45e521af105fcbaac1b53fb258a5390225b29673872e89af7b202add932c1:eth1','','br1','vethweplf763cda','be:4a:cc:11:c9:25',1500,1,1,'10.62.0.1/24','','/proc/719/ns/net',7,4026533099,'job','',1.79850952548225975031e+09,NULL);
INSERT INTO "attachment" VALUES('94c45e521af105fcbaac1b53fb258a5390225b29673872e89af7b202add932c1','ethwe','94c45e521af105fcbaac1b53fb258a5390225b29673872e89af7b202add932c1','','br2','vethwepl835e219','5a:ce:74:2c:5e:07',1500,1,1,'10.60.1.77/24','','/proc/719/ns/net',7,4026533099,'job','',1.79850952500473475455e+09,NULL);
INSERT INTO "attachment" VALUES('b817a897e3619428e47dadaaa0c59f5650e47e3f5b7bb90551a078c90a91c810','ethwe','b817a897e3619428e47dadaaa0c59f5650e47e3f5b7bb90551a078c90a91c810','','weave','vethwepld35f4e6','c2:11:3d:27:0a:61',1350,1,1,'10.32.0.4/12 fd00:32::a20:4/108','','/proc/641/ns/net',7,4026533032,'web','',1.79850952475859117507e+09,NULL);
INSERT INTO "attachment" VALUES('blue','ethwe','blue','','weave','vethwepl3d0c0d3','12:cc:9f:ea:d2:13',1414,1,1,'10.32.6.2/24 fd00:32::a20:602/120','','/var/run/netns/blue',7,4026532898,'','',1.79850952285553836824e+09,NULL);
INSERT INTO "attachment" VALUES('ended','eth0','ended','net-ended','weave','vethwepl06ac209','d6:ee:1f:e0:e1:bb',1414,1,0,'10.32.0.2/12 fd00:32::a20:2/108','0.0.0.0/0@10.32.0.1 ::/0@fd00:32::a20:1','/run/netns/ended',7,4026532704,'','{"ipam_type":"","sandbox":"/run/netns/ended","gateway":"10.32.0.1","gateway6":"fd00:32::a20:1","gateways":{},"dns":{"nameservers":["10.32.0.1","fd00:99::1"],"search":["weave.local."]},"pod":{},"names":[],"folder":"","ports":[],"ports6":[],"routed_here":false}',1.79850952101959419247e+09,NULL);
INSERT INTO "attachment" VALUES('local','eth0','local','net-local','br2','vethwepl7c50d21','42:89:60:48:ee:73',1500,1,0,'10.60.1.2/24 fd00:60::2/64','0.0.0.0/0@10.60.1.3','/run/netns/local',7,4026532264,'','{"ipam_type":"host-local","sandbox":"/run/netns/local","gateway":"10.60.1.3","gateway6":"","gateways":{"10.60.1.2/24":"10.60.1.1","fd00:60::2/64":"fd00:60::1"},"dns":{},"pod":{},"names":[],"folder":"/run/h1/networks/net-local","ports":[],"ports6":[],"routed_here":false}',1.79850952208073377614e+09,NULL);
INSERT INTO "attachment" VALUES('published','eth0','published','podman','weave','vethweplb859a71','ba:f9:8d:9a:21:c8',1414,1,0,'10.32.4.1/24 fd00:32::a20:401/120','0.0.0.0/0@10.32.0.1 ::/0@fd00:32::a20:1','/run/netns/published',7,4026532638,'published','{"ipam_type":"","sandbox":"/run/netns/published","gateway":"10.32.0.1","gateway6":"fd00:32::a20:1","gateways":{},"dns":{},"pod":{"K8S_POD_NAME":"published"},"names":["published"],"folder":"","ports":[{"host_port":8080,"container_port":80,"protocol":"tcp","host_ip":"","range":1}],"ports6":[{"host_port":8080,"container_port":80,"protocol":"tcp","host_ip":"","range":1}],"routed_here":true}',1.79850952083195018763e+09,NULL);
INSERT INTO "attachment" VALUES('side','eth0','side','net-side','br1','vethweplb2f0925','ee:6f:6c:d5:25:1e',1500,1,0,'10.32.5.2/24 fd00:32::a20:502/120','0.0.0.0/0@10.32.5.1 ::/0@fd00:32::a20:501','/run/netns/side',7,4026532769,'','{"ipam_type":"","sandbox":"/run/netns/side","gateway":"10.32.5.1","gateway6":"fd00:32::a20:501","gateways":{},"dns":{},"pod":{},"names":[],"folder":"","ports":[],"ports6":[],"routed_here":false}',1.7985095215480132103e+09,NULL);
CREATE TABLE ipam_owned (address INTEGER PRIMARY KEY, prefix_len INTEGER NOT NULL, ident TEXT NOT NULL, is_container INTEGER NOT NULL, position INTEGER NOT NULL) STRICT;
INSERT INTO "ipam_owned" VALUES(167903489,24,'weave:expose',0,2);
INSERT INTO "ipam_owned" VALUES(169869313,12,'weave:expose',0,0);
INSERT INTO "ipam_owned" VALUES(169869314,12,'ended',0,5);
INSERT INTO "ipam_owned" VALUES(169869315,12,'foreign',0,8);
INSERT INTO "ipam_owned" VALUES(169869316,12,'b817a897e3619428e47dadaaa0c59f5650e47e3f5b7bb90551a078c90a91c810',0,12);
INSERT INTO "ipam_owned" VALUES(169870087,24,'docker:506147081f93',0,3);
INSERT INTO "ipam_owned" VALUES(169870334,24,'weave:expose',0,1);
INSERT INTO "ipam_owned" VALUES(169870337,24,'published',0,4);
INSERT INTO "ipam_owned" VALUES(169870593,24,'weave:expose:br1',0,6);
INSERT INTO "ipam_owned" VALUES(169870594,24,'side',0,7);
INSERT INTO "ipam_owned" VALUES(169870849,24,'weave:gateway',0,9);
INSERT INTO "ipam_owned" VALUES(169870850,24,'blue',0,10);
INSERT INTO "ipam_owned" VALUES(171704653,24,'94c45e521af105fcbaac1b53fb258a5390225b29673872e89af7b202add932c1',0,13);
INSERT INTO "ipam_owned" VALUES(171835393,24,'94c45e521af105fcbaac1b53fb258a5390225b29673872e89af7b202add932c1:eth1',0,14);
CREATE TABLE ipam_ring (token INTEGER PRIMARY KEY, peer INTEGER NOT NULL, version INTEGER NOT NULL, free INTEGER NOT NULL) STRICT;
INSERT INTO "ipam_ring" VALUES(169869312,226503690289153,11,524277);
INSERT INTO "ipam_ring" VALUES(170393600,226507985256450,0,524288);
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
INSERT INTO "setting" VALUES('docker-network:f5c7ef5f9b9c193fabe27ea78568eb0e37cec78ba4d2d6640deac46dd7a29c58','{"multicast":true,"mtu":null,"gateways":[],"gateways6":[],"ipv6":true}');
INSERT INTO "setting" VALUES('container_mtu','1414');
INSERT INTO "setting" VALUES('names:weave:expose','other
gate.weave.local. 10.32.0.1
gate.weave.local. fd00:32::a20:1');
INSERT INTO "setting" VALUES('exposed','{"10.32.3.254/24":false,"fd00:99::1/64":true}');
INSERT INTO "setting" VALUES('neighbours','ce:02:00:00:00:02 10.99.0.2:6783');
INSERT INTO "setting" VALUES('names:weave:extern','other
printer.weave.local. 192.0.2.7
printer.weave.local. 2001:db8::7');
INSERT INTO "setting" VALUES('docker-network:38830028d3dbcf81eb736404765bc151b748a05e5c769246c43496f21867f6b9','{"multicast":false,"mtu":1300,"gateways":["10.32.3.254/24"],"gateways6":["fd00:32::a20:3fe/120"],"ipv6":true}');
INSERT INTO "setting" VALUES('names:8108f1ac5be974806bd93f32b807385d343bc2b6df610709700ff47182c107ee','attached
db.weave.local. 10.32.3.7
db.weave.local. fd00:32::a20:307
primary db.weave.local.');
INSERT INTO "setting" VALUES('names:published','attached
published.weave.local. 10.32.4.1
published.weave.local. fd00:32::a20:401
primary published.weave.local.');
INSERT INTO "setting" VALUES('names:ended','attached
ended.weave.local. 10.32.0.2
ended.weave.local. fd00:32::a20:2
primary ended.weave.local.');
INSERT INTO "setting" VALUES('gateways','br1=10.32.5.1/24 br2=10.60.1.3/24');
INSERT INTO "setting" VALUES('gateways6','br1=fd00:32::a20:501/120');
INSERT INTO "setting" VALUES('names:blue','attached
blue.weave.local. 10.32.6.2
blue.weave.local. fd00:32::a20:602
primary blue.weave.local.');
INSERT INTO "setting" VALUES('lasting:b817a897e3619428e47dadaaa0c59f5650e47e3f5b7bb90551a078c90a91c810:ethwe','{"origin":{"socket":"/var/run/docker.sock"},"mac":"c2:11:3d:27:0a:61","addresses":["10.32.0.4/12","fd00:32::a20:4/108"],"mtu":1350,"hosts":{"own_names":["b817a897e361"],"extra":["mail:192.0.2.25"],"path":"/var/lib/docker/containers/b817a897e3619428e47dadaaa0c59f5650e47e3f5b7bb90551a078c90a91c810/hosts"},"aliases":["shop"]}');
INSERT INTO "setting" VALUES('names:b817a897e3619428e47dadaaa0c59f5650e47e3f5b7bb90551a078c90a91c810','attached
shop.weave.local. 10.32.0.4
shop.weave.local. fd00:32::a20:4
web.weave.local. 10.32.0.4
web.weave.local. fd00:32::a20:4
primary shop.weave.local.');
INSERT INTO "setting" VALUES('lasting:94c45e521af105fcbaac1b53fb258a5390225b29673872e89af7b202add932c1:ethwe','{"origin":{"socket":"/var/run/docker.sock"},"mac":"5a:ce:74:2c:5e:07","addresses":["10.60.1.77/24"],"mtu":null,"hosts":null,"aliases":null}');
INSERT INTO "setting" VALUES('lasting:94c45e521af105fcbaac1b53fb258a5390225b29673872e89af7b202add932c1:eth1','{"origin":{"socket":"/var/run/docker.sock"},"mac":"be:4a:cc:11:c9:25","addresses":["10.62.0.1/24"],"mtu":null,"hosts":null,"aliases":null}');
INSERT INTO "setting" VALUES('mac-history','{"ring":"a59a9726569de63e7128c1fa466c172ac428dc345d72cab1cc3388cd97f2fd91","history":{"unused":[[169869312,169869313],[169869317,169870087],[169870088,169870334],[169870335,169870337],[169870338,169870593],[169870595,169870849],[169870851,170393600]],"derived":[]}}');
COMMIT;
