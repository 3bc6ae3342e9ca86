from tests.support.routes.table import PAGE, with_table

PAGE.write_text(with_table(PAGE.read_text()))
