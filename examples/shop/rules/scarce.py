"""A pricing rule: the last pieces cost a fifth more."""
import wit_world
from componentize_py_types import Err
from wit_world.imports import stock


class WitWorld(wit_world.WitWorld):
    def quote(self, sku, count):
        price = stock.list_price(sku)
        left = stock.count(sku) - count
        if price is None or left < 0:
            raise Err("not in stock")

        total = price * count
        if left < 5:
            return wit_world.Offer(total * 120 // 100, "last pieces")
        return wit_world.Offer(total, "plenty left")
