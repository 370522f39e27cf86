//! tests/search.rs: the life of a Database, under every fault.

use coracle::Cluster;
use coracle::testing::Search;
use databases::Database;
use kube::CustomResourceExt as _;

const SHOP: &str = "
apiVersion: example.com/v1
kind: Database
metadata:
  name: shop
spec:
  image: postgres
";

#[test]
fn survives_faults() {
    let cluster = Cluster::builder().fake_nodes(1).crd(Database::crd());
    let search = Search::new(cluster, databases::run)
        .apply(SHOP)
        .delete(SHOP);

    let summary = search.run().unwrap();
    println!("{summary}");
}
