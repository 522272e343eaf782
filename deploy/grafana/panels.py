"""Builders for the panels and dashboards, on top of the Grafana Foundation SDK.

The builders give all panels the same style, and restrict every query to the selected cluster. They
take queries as a mapping from legends to PromQL expressions. In a legend, {{instance}} is replaced
with the value of that label.
"""
import re

from grafana_foundation_sdk.builders import bargauge, common, dashboard, prometheus, stat, timeseries
from grafana_foundation_sdk.models import common as options
from grafana_foundation_sdk.models import dashboard as models

SOURCE = options.DataSourceRef(type_val="prometheus", uid="${source}")
GRID_WIDTH = 24

# Thresholds are a base color, followed by pairs of a value and the color that starts at that value.
Thresholds = tuple[str, *tuple[tuple[float, str], ...]]
NEUTRAL: Thresholds = ("blue",)

Panel = stat.Panel | bargauge.Panel | timeseries.Panel


def tile(
    title: str,
    description: str,
    expression: str,
    *,
    unit: str = "short",
    decimals: int | None = None,
    thresholds: Thresholds = NEUTRAL,
    missing: tuple[str, str] = ("No data", "text"),
    label: str = "",
) -> Panel:
    """Returns a panel that shows one current value, or the value of `label` if that is given.

    `missing` is the text and the color to show if the query has no result.
    """
    text, color = missing
    mapping = models.DashboardSpecialValueMapOptions(models.SpecialValueMatch.NULL_AND_NAN, models.ValueMappingResult(text, color))
    panel = (
        _describe(stat.Panel(), title, description, unit, thresholds)
        .height(4)
        .with_target(_query(0, f"{{{{{label}}}}}" if label else title, expression).instant())
        .reduce_options(common.ReduceDataOptions().calcs(["lastNotNull"]))
        .text_mode(options.BigValueTextMode.NAME if label else options.BigValueTextMode.VALUE)
        .color_mode(options.BigValueColorMode.VALUE)
        .graph_mode(options.BigValueGraphMode.NONE)
        .no_value(text)
        .mappings([models.SpecialValueMap(mapping)])
    )
    return panel if decimals is None else panel.decimals(decimals)


def ranking(
    title: str,
    description: str,
    legend: str,
    expression: str,
    *,
    unit: str,
    thresholds: Thresholds = NEUTRAL,
    maximum: float | None = None,
    missing: str,
) -> Panel:
    """Returns a panel with a horizontal bar for each of the ten largest values."""
    panel = (
        _describe(bargauge.Panel(), title, description, unit, thresholds)
        .height(8)
        .with_target(_query(0, legend, f"sort_desc(topk(10, {expression}))").instant())
        .reduce_options(common.ReduceDataOptions().calcs(["lastNotNull"]))
        # Without a display name, Grafana hides the name of a single bar.
        .display_name("${__series.name}")
        .orientation(options.VizOrientation.HORIZONTAL)
        .display_mode(options.BarGaugeDisplayMode.BASIC)
        .name_placement(options.BarGaugeNamePlacement.LEFT)
        .sizing(options.BarGaugeSizing.MANUAL)
        .max_viz_height(32)
        .min(0)
        .no_value(missing)
    )
    return panel if maximum is None else panel.max(maximum)


def graph(
    title: str,
    description: str,
    queries: dict[str, str],
    *,
    unit: str = "short",
    thresholds: Thresholds | None = None,
    stacked: bool = False,
    colors: dict[str, str] | None = None,
    missing: str = "No data",
) -> Panel:
    """Returns a time series panel. Thresholds are drawn as dashed lines.

    `colors` gives fixed colors to the series with those legends. `missing` is shown if the queries
    have no result, which is normal for a labeled counter before its first increment.
    """
    panel = (
        _describe(timeseries.Panel(), title, description, unit, thresholds or NEUTRAL)
        .height(8)
        .targets([_query(index, *query).range() for index, query in enumerate(queries.items())])
        .color_scheme(dashboard.FieldColor().mode(models.FieldColorModeId.PALETTE_CLASSIC))
        .legend(
            common.VizLegendOptions()
            .show_legend(True)
            .display_mode(options.LegendDisplayMode.LIST)
            .placement(options.LegendPlacement.BOTTOM)
        )
        .tooltip(common.VizTooltipOptions().mode(options.TooltipDisplayMode.MULTI).sort(options.SortOrder.DESCENDING))
        .fill_opacity(40 if stacked else 8)
        .axis_soft_min(0)
        .no_value(missing)
    )
    if thresholds:
        panel.thresholds_style(common.GraphThresholdsStyleConfig().mode(options.GraphThresholdsStyleMode.DASHED))
    if stacked:
        panel.stacking(common.StackingConfig().mode(options.StackingMode.NORMAL))
    for legend, color in (colors or {}).items():
        panel.override_by_name(legend, [models.DynamicConfigValue("color", {"mode": "fixed", "fixedColor": color})])
    return panel


def label_variable(label: str, metric: str) -> dashboard.QueryVariable:
    """Returns a variable that selects any number of a label's values in the selected cluster."""
    return (
        _query_variable(label, f"label_values({_filter_by_cluster(metric)}, {label})")
        .multi(True)
        .include_all(True)
        .all_value(".*")
        .current(models.VariableOption(text="All", value="$__all"))
    )


def build_dashboard(
    name: str,
    title: str,
    description: str,
    rows: dict[str, list[list[Panel]]],
    *,
    since: str = "now-3h",
    variables: tuple[dashboard.QueryVariable, ...] = (),
) -> models.Dashboard:
    """Returns a dashboard. Each row has a title and lines of panels, which share a line equally."""
    # The SDK's default placement would hide the links to the other dashboards in a menu.
    links = dashboard.DashboardLink("Haltgate").type(models.DashboardLinkType.DASHBOARDS).tags(["haltgate"])
    builder = (
        dashboard.Dashboard(f"Haltgate: {title}")
        .uid(f"haltgate-{name}")
        .description(description)
        .tags(["haltgate"])
        .refresh("30s")
        .time(since, "now")
        .tooltip(models.DashboardCursorSync.CROSSHAIR)
        .link(links.include_vars(True).placement(None))
        .with_variable(dashboard.DatasourceVariable("source").label("Prometheus").type("prometheus"))
        # There is no option "All", because most aggregations are meaningless across clusters. If
        # the targets have no `cluster` label, the variable is empty, which matches those targets.
        .with_variable(_query_variable("cluster", 'label_values(up{job="haltgate"}, cluster)'))
    )
    for variable in variables:
        builder.with_variable(variable)
    for row, lines in rows.items():
        builder.with_row(dashboard.Row(row))
        for line in lines:
            for panel in line:
                builder.with_panel(panel.span(GRID_WIDTH // len(line)))
    result = builder.build()
    for number, panel in enumerate(result.panels, start=1):
        panel.id_val = number
    return result


def _describe(panel: Panel, title: str, description: str, unit: str, thresholds: Thresholds) -> Panel:
    base, *steps = thresholds
    steps = [models.Threshold(None, base), *(models.Threshold(value, color) for value, color in steps)]
    config = dashboard.ThresholdsConfig().mode(models.ThresholdsMode.ABSOLUTE).steps(steps)
    return panel.title(title).description(description).datasource(SOURCE).unit(unit).thresholds(config)


def _query(index: int, legend: str, expression: str) -> prometheus.Dataquery:
    query = prometheus.Dataquery().ref_id(chr(ord("A") + index)).datasource(SOURCE)
    return query.expr(_filter_by_cluster(expression)).legend_format(legend)


def _query_variable(label: str, query: str) -> dashboard.QueryVariable:
    return (
        dashboard.QueryVariable(label)
        .label(label.capitalize())
        .datasource(SOURCE)
        .query(query)
        .refresh(models.VariableRefresh.ON_TIME_RANGE_CHANGED)
        .sort(models.VariableSort.ALPHABETICAL_ASC)
    )


def _filter_by_cluster(expression: str) -> str:
    """Restricts every selector in the expression to the cluster selected on the dashboard."""
    metric = r"\b((?:cluster:)?haltgate_[\w:]+|process_\w+|ALERTS)(\{)?"
    return re.sub(metric, lambda match: f'{match[1]}{{cluster="$cluster"{"," if match[2] else "}"}', expression)
